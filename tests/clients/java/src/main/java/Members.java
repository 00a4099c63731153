import io.etcd.jetcd.Client;
import io.etcd.jetcd.Maintenance;
import io.etcd.jetcd.cluster.Member;
import java.io.ByteArrayOutputStream;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.net.URI;
import java.nio.charset.StandardCharsets;
import java.util.Arrays;
import java.util.HashSet;
import java.util.List;
import java.util.Set;
import java.util.stream.Collectors;

/** What operators do with members. */
final class Members {
    static void statusAndHashes(Client client) throws Exception {
        Maintenance maintenance = client.getMaintenanceClient();
        var key = Parts.bytes("hashed");
        long revision = Parts.await(client.getKVClient().put(key, key)).getHeader().getRevision();
        var leaders = new HashSet<Long>();
        var hashes = new HashSet<Integer>();
        for (String url : Parts.URLS) {
            // Whoever has answered a read has this revision.
            try (Client member = Parts.connect(url)) {
                Parts.await(member.getKVClient().get(key));
            }
            var status = Parts.await(maintenance.statusMember(url));
            Parts.equal(List.of(status.getDbSize() > 0, status.getRaftIndex() > 0, status.getErrorList()), List.of(true, true, List.of()));
            leaders.add(status.getLeader());
            hashes.add(Parts.await(maintenance.hashKV(url, revision)).getHash());
            Parts.await(maintenance.defragmentMember(url));
        }
        Parts.equal(List.of(leaders.size(), hashes.size()), List.of(1, 1));
        Parts.equal(Parts.await(maintenance.listAlarms()).getAlarms(), List.of());
    }

    static void snapshot(Client client) throws Exception {
        String value = "a value that the snapshot contains";
        Parts.await(client.getKVClient().put(Parts.bytes("saved"), Parts.bytes(value)));
        try (Client member = Parts.connect(Parts.URLS[0])) {
            var saved = new ByteArrayOutputStream();
            long size = Parts.await(member.getMaintenanceClient().snapshot(saved));
            Parts.equal(size, (long) saved.size());
            Parts.equal(saved.toString(StandardCharsets.ISO_8859_1).contains(value), true);
        }
    }

    static void anotherLeader(Client client) throws Exception {
        Maintenance maintenance = client.getMaintenanceClient();
        long leader = Parts.await(maintenance.statusMember(Parts.URLS[0])).getLeader();
        List<Member> members = Parts.await(client.getClusterClient().listMember()).getMembers();
        Member from = members.stream().filter(member -> member.getId() == leader).findAny().orElseThrow();
        Member to = members.stream().filter(member -> member.getId() != leader).findAny().orElseThrow();
        String url = from.getClientURIs().get(0).toString();
        try (Client old = Parts.connect(url)) {
            Parts.await(old.getMaintenanceClient().moveLeader(to.getId()));
            Parts.equal(Parts.await(maintenance.statusMember(url)).getLeader(), to.getId());
            Parts.refused(old.getMaintenanceClient().moveLeader(leader), "etcdserver: not leader");
        }
    }

    /** A learner that never starts comes and goes; it has no vote. */
    static void changes(Client client) throws Exception {
        var cluster = client.getClusterClient();
        Set<String> found = Parts.await(cluster.listMember()).getMembers().stream()
                .map(member -> member.getClientURIs().get(0).toString()).collect(Collectors.toSet());
        Parts.equal(found, new HashSet<>(Arrays.asList(Parts.URLS)));
        try (ServerSocket peer = new ServerSocket(0, 1, InetAddress.getLoopbackAddress())) {
            var url = URI.create("http://127.0.0.1:" + peer.getLocalPort());
            Member learner = Parts.await(cluster.addMember(List.of(url), true)).getMember();
            Parts.equal(List.of(learner.isLearner(), learner.getPeerURIs()), List.of(true, List.of(url)));
            Parts.refused(cluster.promoteMember(learner.getId()),
                    "etcdserver: can only promote a learner member which is in sync with leader");
            var moved = URI.create("http://localhost:" + peer.getLocalPort());
            Parts.await(cluster.updateMember(learner.getId(), List.of(moved)));
            Parts.equal(Parts.await(cluster.removeMember(learner.getId())).getMembers().size(), Parts.URLS.length);
        }
    }
}
