//! Credentials stay inside TLS when a command contacts the URLs that members advertise.

use std::sync::{Arc, Mutex};

use testkit::{Cluster, Kind, rpc::block_on};
use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpStream},
    task::JoinSet,
};

use crate::members::dipperctl;

/// The first byte of a TLS connection.
const HANDSHAKE: u8 = 0x16;

#[test]
fn password_is_never_sent_to_an_advertised_url_in_plaintext() {
    let mut cluster = Cluster::prepare(
        &std::env::temp_dir(),
        &Kind::Dipper,
        2,
        &["--auto-tls", "--bcrypt-cost=4"],
    );
    let (first_bytes, mut proxies) = (Arc::new(Mutex::new(Vec::new())), JoinSet::new());
    for i in 0..2 {
        let listener = block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
        let (address, advertised) = (cluster.address(i).to_owned(), listener.local_addr().unwrap());
        cluster.member_mut(i).arguments.extend([
            format!("--listen-client-urls=http://{address},https://{address}"),
            format!("--advertise-client-urls=http://{advertised}"),
            format!("--zone=z{i}"),
        ]);
        let proxy = forward(listener, address, Arc::clone(&first_bytes));
        proxies.spawn_on(proxy, testkit::rpc::runtime().handle());
    }
    cluster.start_all();
    let endpoint = format!("--endpoints=https://{}", cluster.address(0));
    let flags = [
        &endpoint,
        "--insecure-skip-tls-verify",
        "--command-timeout=60s",
        "--dial-timeout=60s",
        "--user=root:secret",
    ];
    for line in ["user add root:secret", "user grant-role root root", "auth enable"] {
        dipperctl(&[&flags[..4], &line.split(' ').collect::<Vec<_>>()].concat());
    }
    for line in [
        "endpoint health --cluster",
        "defrag --cluster",
        "doctor --watch=100ms",
        "top --reports=1 --interval=100ms",
        "zone drain z0 --timeout=1s",
    ] {
        first_bytes.lock().unwrap().clear();
        let mut command = std::process::Command::new(crate::members::DIPPERCTL);
        let output = command.args(flags).args(line.split(' ')).output().unwrap();
        let mut seen = first_bytes.lock().unwrap().clone();
        seen.dedup();
        assert_eq!(seen, [HANDSHAKE], "{line}: {output:?}");
        assert!(output.status.success() || !line.ends_with("--cluster"), "{output:?}");
    }
}

/// Forwards connections to `target`, and records the first byte of each.
async fn forward(listener: TcpListener, target: String, first_bytes: Arc<Mutex<Vec<u8>>>) {
    let mut connections = JoinSet::new();
    while let Ok((mut client, _)) = listener.accept().await {
        let (target, first_bytes) = (target.clone(), Arc::clone(&first_bytes));
        connections.spawn(async move {
            let mut first = [0];
            let read = client.peek(&mut first).await?;
            first_bytes.lock().unwrap().extend(&first[..read]);
            copy_bidirectional(&mut client, &mut TcpStream::connect(target).await?).await
        });
    }
}
