import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.Client;
import io.etcd.jetcd.Watch;
import io.etcd.jetcd.common.exception.ErrorCode;
import io.etcd.jetcd.common.exception.EtcdException;
import io.etcd.jetcd.lease.LeaseKeepAliveResponse;
import io.etcd.jetcd.options.WatchOption;
import io.grpc.stub.StreamObserver;
import java.nio.charset.StandardCharsets;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.Executor;
import java.util.concurrent.TimeUnit;

/** The jetcd load of the availability test. tests/availability/loads.py describes its arguments and output. */
public final class Load {
    private static final int INTERVAL_MS = 50;
    private static final int TIMEOUT_SECONDS = 5;
    private static final int LEASE_SECONDS = 10;
    private static final Executor LATER = CompletableFuture.delayedExecutor(INTERVAL_MS, TimeUnit.MILLISECONDS);

    private static Client client;
    private static String prefix;
    private static volatile ByteSequence acknowledged;
    private static volatile long nextRevision = 1;
    private static volatile Throwable watchError;

    public static void main(String[] arguments) throws InterruptedException {
        var builder = Client.builder().endpoints(arguments[0].split(","));
        prefix = arguments[1];
        client = (arguments[2].equals("pick-first") ? builder.loadBalancerPolicy("pick_first") : builder).build();
        watch();
        holdLease();
        for (long number = 0; ; number++) {
            request(number);
            Thread.sleep(INTERVAL_MS);
        }
    }

    private static void request(long number) {
        long sent = System.currentTimeMillis();
        boolean isGet = acknowledged != null && number % 2 == 1;
        (isGet ? get(acknowledged) : put(bytes(prefix + number)))
                .orTimeout(TIMEOUT_SECONDS, TimeUnit.SECONDS)
                .exceptionally(error -> String.valueOf(error instanceof CompletionException ? error.getCause() : error))
                .thenAccept(failure -> report((isGet ? "get " : "put ") + number + " " + sent + " " + failure));
    }

    private static CompletableFuture<String> put(ByteSequence key) {
        return client.getKVClient().put(key, key).thenApply(response -> {
            acknowledged = key;
            return "";
        });
    }

    private static CompletableFuture<String> get(ByteSequence key) {
        return client.getKVClient().get(key).thenApply(
                response -> response.getKvs().stream().anyMatch(kv -> kv.getValue().equals(key)) ? "" : "stale read");
    }

    /** jetcd also reports the errors after which it resumes a watch. It gives one up with onCompleted. */
    private static void watch() {
        var completed = new CompletableFuture<Void>();
        var options = WatchOption.builder().isPrefix(true).withRevision(nextRevision).build();
        watchError = null;
        var watcher = client.getWatchClient().watch(bytes(prefix), options, Watch.listener(response -> {
            for (var event : response.getEvents()) {
                report("event " + event.getKeyValue().getKey());
                nextRevision = event.getKeyValue().getModRevision() + 1;
            }
        }, error -> watchError = error, () -> completed.complete(null)));
        completed.thenRunAsync(() -> {
            report("watch-broken completed; last error: " + watchError);
            watcher.close();
            watch();
        }, LATER);
    }

    private static void holdLease() {
        client.getLeaseClient().grant(LEASE_SECONDS)
                .thenCompose(lease -> keepAlive(lease.getID()))
                .whenCompleteAsync((lost, error) -> holdLease(), LATER);
    }

    /** Returns a future that completes when jetcd gives the lease up. It reopens the stream after other errors. */
    private static CompletableFuture<Void> keepAlive(long id) {
        var lost = new CompletableFuture<String>();
        client.getLeaseClient().keepAlive(id, new StreamObserver<LeaseKeepAliveResponse>() {
            @Override
            public void onNext(LeaseKeepAliveResponse response) {
                report("renewed " + id);
            }

            @Override
            public void onError(Throwable error) {
                if (error instanceof EtcdException known && known.getErrorCode() == ErrorCode.NOT_FOUND) {
                    lost.complete(error.toString());
                }
            }

            @Override
            public void onCompleted() {
                lost.complete("no renewal within the TTL");
            }
        });
        return lost.thenAccept(reason -> report("lease-lost " + id + " " + reason));
    }

    private static ByteSequence bytes(String text) {
        return ByteSequence.from(text, StandardCharsets.UTF_8);
    }

    private static void report(String line) {
        System.out.println(System.currentTimeMillis() + " " + line.replace('\n', ' '));
    }
}
