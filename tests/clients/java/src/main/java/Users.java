import io.etcd.jetcd.Auth;
import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.Client;
import io.etcd.jetcd.auth.Permission;
import io.etcd.jetcd.options.GetOption;
import java.net.URI;
import java.util.Arrays;
import java.util.List;

/** Users, roles and what they may; nobody needs a password in the end. */
final class Users {
    private static final String DENIED = "etcdserver: permission denied";
    private static final ByteSequence ROOT = Parts.bytes("root");
    private static final ByteSequence ANNA = Parts.bytes("anna");
    private static final ByteSequence READER = Parts.bytes("reader");
    private static final ByteSequence OPEN = Parts.bytes("open/a");
    private static final ByteSequence FROM = Parts.bytes("open/");
    private static final ByteSequence TO = Parts.bytes("open0");

    static void run(Client client) throws Exception {
        Auth auth = client.getAuthClient();
        Parts.await(auth.roleAdd(ROOT));
        Parts.await(auth.userAdd(ROOT, Parts.bytes("secret")));
        Parts.await(auth.userGrantRole(ROOT, ROOT));
        Parts.await(auth.roleAdd(READER));
        Parts.await(auth.roleGrantPermission(READER, FROM, TO, Permission.Type.READ));
        Permission permission = Parts.await(auth.roleGet(READER)).getPermissions().get(0);
        Parts.equal(List.of(permission.getPermType(), permission.getKey(), permission.getRangeEnd()), List.of(Permission.Type.READ, FROM, TO));
        Parts.await(auth.userAdd(ANNA, Parts.bytes("wrong")));
        Parts.await(auth.userChangePassword(ANNA, Parts.bytes("right")));
        Parts.await(auth.userGrantRole(ANNA, READER));
        Parts.equal(Parts.await(auth.userGet(ANNA)).getRoles(), List.of("reader"));
        Parts.await(client.getKVClient().put(OPEN, Parts.bytes("value")));
        Parts.await(auth.authEnable());

        Parts.refused(client.getKVClient().get(OPEN), "etcdserver: user name is empty");
        try (Client anna = login(ANNA, "wrong")) {
            Parts.refused(anna.getKVClient().get(OPEN), "etcdserver: authentication failed, invalid user ID or password");
        }
        try (Client anna = login(ANNA, "right"); Client root = login(ROOT, "secret")) {
            var found = Parts.await(anna.getKVClient().get(FROM, GetOption.builder().isPrefix(true).build()));
            Parts.equal(Parts.pairs(found.getKvs()), List.of("open/a=value"));
            Parts.refused(anna.getKVClient().put(OPEN, OPEN), DENIED);
            Parts.refused(anna.getKVClient().get(Parts.bytes("closed")), DENIED);
            Parts.refused(anna.getAuthClient().authDisable(), DENIED);
            Parts.await(root.getAuthClient().roleRevokePermission(READER, FROM, TO));
            Parts.refused(anna.getKVClient().get(OPEN), DENIED);
            Parts.await(root.getAuthClient().authDisable());
        }

        Parts.await(auth.userRevokeRole(ANNA, READER));
        for (String name : Parts.await(auth.userList()).getUsers()) {
            Parts.await(auth.userDelete(Parts.bytes(name)));
        }
        for (String name : Parts.await(auth.roleList()).getRoles()) {
            Parts.await(auth.roleDelete(Parts.bytes(name)));
        }
        Parts.await(client.getKVClient().put(OPEN, Parts.bytes("anybody")));
    }

    private static Client login(ByteSequence name, String password) {
        var urls = Arrays.stream(Parts.URLS).map(URI::create).toList();
        return Client.builder().endpoints(urls).user(name).password(Parts.bytes(password)).build();
    }
}
