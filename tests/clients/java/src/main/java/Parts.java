import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.Client;
import io.etcd.jetcd.KeyValue;
import java.net.URI;
import java.nio.charset.StandardCharsets;
import java.util.Arrays;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Future;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;

/** Uses all parts of jetcd against the members in ENDPOINTS. */
public final class Parts {
    static final String[] URLS = System.getenv("ENDPOINTS").split(",");
    private static final int SECONDS_MAX = 20;

    interface Part {
        void run(Client client) throws Exception;
    }

    public static void main(String[] arguments) throws Exception {
        Map<String, Part> parts = new LinkedHashMap<>();
        parts.put("keys", Keys::putAndGet);
        parts.put("ranges", Keys::ranges);
        parts.put("transactions", Keys::transactions);
        parts.put("compaction", Keys::compaction);
        parts.put("namespaces", Keys::namespaces);
        parts.put("leases", Coordination::leases);
        parts.put("leases kept alive", Coordination::keepAlive);
        parts.put("watches", Coordination::watches);
        parts.put("watches with options", Coordination::watchOptions);
        parts.put("locks", Coordination::locks);
        parts.put("elections", Coordination::elections);
        parts.put("status and hashes", Members::statusAndHashes);
        parts.put("snapshot", Members::snapshot);
        parts.put("another leader", Members::anotherLeader);
        parts.put("members", Members::changes);
        parts.put("users", Users::run);
        for (var part : parts.entrySet()) {
            try (Client client = connect(URLS)) {
                part.getValue().run(client);
            }
            System.out.println("ok " + part.getKey());
        }
    }

    static Client connect(String... urls) {
        return Client.builder().endpoints(Arrays.stream(urls).map(URI::create).toList()).build();
    }

    static ByteSequence bytes(String text) {
        return ByteSequence.from(text, StandardCharsets.UTF_8);
    }

    static String text(ByteSequence bytes) {
        return bytes.toString(StandardCharsets.UTF_8);
    }

    /** Rows as key=value. */
    static List<String> pairs(List<KeyValue> rows) {
        return rows.stream().map(row -> text(row.getKey()) + "=" + text(row.getValue())).toList();
    }

    static <T> T await(Future<T> answer) throws Exception {
        return answer.get(SECONDS_MAX, TimeUnit.SECONDS);
    }

    static <T> T next(BlockingQueue<T> queue) throws Exception {
        T element = queue.poll(SECONDS_MAX, TimeUnit.SECONDS);
        if (element == null) {
            throw new TimeoutException("nothing came within " + SECONDS_MAX + " s");
        }
        return element;
    }

    static void equal(Object actual, Object expected) {
        if (!Objects.equals(actual, expected)) {
            throw new AssertionError(actual + " instead of " + expected);
        }
    }

    static void refused(Future<?> answer, String text) throws Exception {
        try {
            throw new AssertionError(await(answer) + " instead of \"" + text + "\"");
        } catch (ExecutionException error) {
            Throwable cause = error;
            while (cause.getCause() != null) {
                cause = cause.getCause();
            }
            if (!cause.getMessage().endsWith(text)) {
                throw error;
            }
        }
    }
}
