//! TLS operations: migrating a running cluster, renewing and revoking certificates, and rejecting unauthorized
//! connections on every port.

mod auto;
mod chains;
mod names;
mod openssl;

use std::{
    fs,
    io::{
        Read as _, Write as _, {self},
    },
    net::TcpStream,
    path::Path,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use dipper_client::{Client, Tls};
use proto::tls::{Trust, VERSIONS, certificates, client_config, key, provider, server_name};
use rustls::{
    ClientConfig, ClientConnection, SignatureScheme, StreamOwned, client::ResolvesClientCert, sign::CertifiedKey,
};
use testkit::{
    Cluster, Kind,
    ca::{Authority, Certified, replace},
    files::require_open_files,
    ports::Port,
    rpc::{Rpc, block_on, runtime},
    wait::Wait,
};

/// Maximum time that a member takes to reload changed certificate files.
const READ_AGAIN: Duration = Duration::from_millis(2_500);

fn flag(name: &str, value: &Path) -> String {
    format!("--{name}={}", value.display())
}

/// Returns the flags that set a member's certificate and trusted CA, for both clients and peers.
fn flags(of: &Certified, ca: &Path) -> Vec<String> {
    let files = [("cert-file", &of.certificate), ("key-file", &of.key)];
    let both = files
        .into_iter()
        .flat_map(|(name, file)| [flag(name, file), flag(&format!("peer-{name}"), file)]);
    both.chain([flag("trusted-ca-file", ca), flag("peer-trusted-ca-file", ca)])
        .collect()
}

fn tls(ca: &str, own: &Certified) -> Tls {
    let (certificate, key) = own.texts();
    Tls::signed_by(ca.as_bytes())
        .unwrap()
        .with_certificate(&certificate, &key)
        .unwrap()
}

fn client(urls: &[String], tls: Option<Tls>) -> Client {
    let builder = Client::builder().endpoints(urls);
    let builder = match tls {
        Some(tls) => builder.tls(tls),
        None => builder,
    };
    // The client must be built inside a runtime.
    block_on(async move { builder.lazy() }).unwrap()
}

/// A writer that puts continuously until it is stopped. No put may fail.
struct Load {
    stop: Arc<AtomicBool>,
    done: Arc<AtomicU64>,
    task: tokio::task::JoinHandle<Result<(), String>>,
}

impl Load {
    fn start(client: Client, name: &'static str) -> Self {
        let (stop, done) = (Arc::<AtomicBool>::default(), Arc::<AtomicU64>::default());
        let (until, count) = (Arc::clone(&stop), Arc::clone(&done));
        let task = runtime().spawn(async move {
            while !until.load(Ordering::Relaxed) {
                let number = count.load(Ordering::Relaxed);
                let put = client.put(format!("{name}/{}", number % 100), format!("{number}"));
                put.await.map_err(|error| format!("{name} {number}: {error}"))?;
                count.store(number + 1, Ordering::Relaxed);
            }
            Ok(())
        });
        Self { stop, done, task }
    }

    /// Stops the writer and returns the number of puts.
    fn finish(self) -> u64 {
        self.stop.store(true, Ordering::Relaxed);
        block_on(self.task).unwrap().unwrap();
        self.done.load(Ordering::Relaxed)
    }
}

fn ids(url: &str) -> Vec<u64> {
    let members = Rpc::connect(url).member_list().unwrap().members;
    let mut ids: Vec<u64> = members.iter().map(|member| member.id).collect();
    ids.sort_unstable();
    ids
}

fn https(url: &str) -> String {
    url.replace("http://", "https://")
}

#[test]
fn running_cluster_migrates_to_tls_without_failed_requests() {
    let directory = tempfile::tempdir().unwrap();
    let ca = Authority::new(directory.path(), "ca");
    let own = ca.certify("member", 1);
    let user = ca.certify("user", 2);
    let mut cluster = Cluster::start(Kind::Dipper, 3, &[]);
    let urls = cluster.client_urls();
    let before = ids(&urls[0]);
    let plain = Load::start(client(&urls, None), "plain");

    // Step 1: each member accepts both plaintext and TLS on its existing ports.
    for i in 0..3 {
        let member = cluster.member_mut(i);
        let (client, peer) = (member.client_url.clone(), member.peer_url.clone());
        member.arguments.extend(flags(&own, &ca.file()));
        member.arguments.retain(|flag| !flag.starts_with("--listen-"));
        member.arguments.extend([
            format!("--listen-client-urls={client},{}", https(&client)),
            format!("--listen-peer-urls={peer},{}", https(&peer)),
        ]);
        assert!(cluster.stop(i, Duration::from_secs(10)).success());
        cluster.restart_ready(i);
    }
    // Step 2: peers and new clients switch to TLS.
    let secure: Vec<String> = urls.iter().map(|url| https(url)).collect();
    let over_tls = client(&secure, Some(tls(&ca.pem(), &user)));
    for member in block_on(over_tls.member_list()).unwrap().members {
        let urls: Vec<String> = member.peer_ur_ls.iter().map(|url| https(url)).collect();
        block_on(over_tls.member_update(member.id, urls)).unwrap();
    }
    let encrypted = Load::start(over_tls.clone(), "encrypted");
    std::thread::sleep(Duration::from_secs(1));
    assert!(plain.finish() > 100);

    // Step 3: disable plaintext.
    for (i, url) in secure.iter().enumerate() {
        let member = cluster.member_mut(i);
        let (client, peer) = (https(&member.client_url), https(&member.peer_url));
        member.arguments.retain(|flag| {
            !flag.starts_with("--listen-") && !flag.starts_with("--advertise-") && !flag.starts_with("--initial-")
        });
        member.arguments.extend([
            format!("--listen-client-urls={client}"),
            format!("--advertise-client-urls={client}"),
            format!("--listen-peer-urls={peer}"),
        ]);
        assert!(cluster.stop(i, Duration::from_secs(10)).success());
        cluster.restart(i);
        await_answer(url, &tls(&ca.pem(), &user));
    }
    assert!(encrypted.finish() > 100);
    let mut after: Vec<u64> = block_on(over_tls.member_list())
        .unwrap()
        .members
        .iter()
        .map(|member| member.id)
        .collect();
    after.sort_unstable();
    assert_eq!(after, before);
    let refused = knock(&urls[0], None).unwrap_err();
    println!("a plaintext client gets: {refused}");
}

fn await_answer(url: &str, tls: &Tls) {
    let began = Instant::now();
    let asked = client(&[url.to_owned()], Some(tls.clone()));
    while let Err(error) = block_on(async { asked.get("x").await }) {
        assert!(began.elapsed() < Duration::from_secs(30), "{url}: {error}");
    }
}

/// Requests `/version` and returns the response. With `terms` (a CA and an optional client certificate), the request
/// uses TLS. Otherwise it uses plaintext.
fn knock(url: &str, terms: Option<(&str, Option<&Certified>)>) -> io::Result<String> {
    knock_with(url, terms.map(|(ca, own)| config_of(ca, own)))
}

/// Opens a connection with the certificate `own`, and waits for the end of the handshake.
fn connect(url: &str, ca: &str, own: &Certified) -> StreamOwned<ClientConnection, TcpStream> {
    let config = Arc::new(config_of(ca, Some(own)));
    let session = ClientConnection::new(config, server_name("127.0.0.1").unwrap()).unwrap();
    let socket = TcpStream::connect(url.trim_start_matches("https://")).unwrap();
    socket.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
    let mut stream = StreamOwned::new(session, socket);
    stream.conn.complete_io(&mut stream.sock).unwrap();
    stream
}

fn config_of(ca: &str, own: Option<&Certified>) -> ClientConfig {
    let trust = Trust::Signed(certificates(ca.as_bytes()).unwrap());
    let own = own.map(|own| {
        let (certificate, private_key) = own.texts();
        (certificates(&certificate).unwrap(), key(&private_key).unwrap())
    });
    client_config(Arc::new(provider()), VERSIONS, &trust, own).unwrap()
}

fn knock_with(url: &str, config: Option<ClientConfig>) -> io::Result<String> {
    let address = url.rsplit_once("://").unwrap().1;
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(Duration::from_secs(5)))?;
    let request = format!("GET /version HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n");
    let mut answer = String::new();
    match config {
        None => {
            stream.write_all(request.as_bytes())?;
            stream.read_to_string(&mut answer)?;
        }
        Some(config) => {
            let name = server_name("127.0.0.1").unwrap();
            let session = ClientConnection::new(Arc::new(config), name).unwrap();
            let mut stream = StreamOwned::new(session, stream);
            stream.write_all(request.as_bytes())?;
            stream.read_to_string(&mut answer)?;
        }
    }
    if answer.contains("etcdserver") {
        Ok(answer)
    } else {
        Err(io::Error::other(format!("no answer: {answer:?}")))
    }
}

#[test]
fn every_port_rejects_missing_untrusted_and_revoked_certificates() {
    let directory = tempfile::tempdir().unwrap();
    let (ca, other) = (
        Authority::new(directory.path(), "ca"),
        Authority::new(directory.path(), "other"),
    );
    let (own, good, revoked) = (
        ca.certify("member", 1),
        ca.certify("good", 2),
        ca.certify("gone", 0x80aa),
    );
    let stranger = other.certify("good", 2);
    let list = directory.path().join("revoked.pem");
    ca.revoke(&list, &[&revoked]);
    let mut cluster = Cluster::prepare_dipper(1, &[]);
    let member = cluster.member_mut(0);
    let metrics_port = Port::reserve();
    let metrics = https(&metrics_port.url());
    member.arguments.push(format!("--listen-metrics-urls={metrics}"));
    member.arguments.extend(flags(&own, &ca.file()));
    member
        .arguments
        .extend([flag("client-crl-file", &list), flag("peer-crl-file", &list)]);
    for argument in &mut member.arguments {
        *argument = https(argument);
    }
    member.spawn();
    let (client, peer) = (https(&member.client_url), https(&member.peer_url));
    await_answer(&client, &tls(&ca.pem(), &good));
    for port in [&client, &peer, &metrics] {
        let knock = |own| knock(port, Some((&ca.pem(), own)));
        assert!(knock(Some(&good)).is_ok(), "{port}: {:?}", knock(Some(&good)));
        for (who, own) in [
            ("no certificate", None),
            ("an untrusted certificate", Some(&stranger)),
            ("a revoked certificate", Some(&revoked)),
        ] {
            let answer = knock(own);
            assert!(answer.is_err(), "{port} accepts {who}: {answer:?}");
        }
        assert!(self::knock(port, None).is_err(), "{port} accepts plaintext connections");
    }
    let log = cluster.member(0).log_text();
    for text in [
        "certificate serial 80aa revoked",
        "rejected connection on client endpoint",
        "rejected connection on peer endpoint",
    ] {
        assert!(log.contains(text), "{text}: {log}");
    }
}

#[test]
fn revocation_closes_the_connections_of_that_certificate_only() {
    let directory = tempfile::tempdir().unwrap();
    let ca = Authority::new(directory.path(), "ca");
    let (list, empty_list) = (directory.path().join("revoked.pem"), directory.path().join("empty.pem"));
    ca.revoke(&list, &[]);
    ca.revoke(&empty_list, &[]);
    let own = [10, 11, 12].map(|serial| ca.certify("member", serial));
    let mut cluster = Cluster::prepare_dipper(3, &[]);
    // The last member does not learn of its revocation, so the others must close both directions.
    for (i, list) in [&list, &list, &empty_list].into_iter().enumerate() {
        let member = cluster.member_mut(i);
        member.arguments.extend(flags(&own[i], &ca.file()));
        let lists = [flag("client-crl-file", list), flag("peer-crl-file", list)];
        member.arguments.extend(lists);
        for argument in &mut member.arguments {
            *argument = https(argument);
        }
        member.spawn();
    }
    let urls = [0, 1, 2].map(|i| https(cluster.client_url(i)));
    let (good, gone) = (ca.certify("good", 1), ca.certify("gone", 2));
    let terms = tls(&ca.pem(), &good);
    for url in &urls {
        await_answer(url, &terms);
    }
    let [mut kept, mut closed] = [&good, &gone].map(|own| connect(&urls[0], &ca.pem(), own));
    for stream in [&mut kept, &mut closed] {
        let request = "POST /v3/watch HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: 33\r\n\r\n";
        write!(stream, r#"{request}{{"create_request":{{"key":"YQ=="}}}}"#).unwrap();
        read_until(stream, "created").unwrap();
    }

    ca.revoke(&list, &[&gone, &own[2]]);
    let error = read_until(&mut closed, "events").unwrap_err();
    assert_ne!(error.kind(), io::ErrorKind::WouldBlock, "the connection stayed open");
    let outcast = client(&urls[2..], Some(terms.clone())).with_deadline(Duration::from_secs(1));
    let wait = Wait::up_to(Duration::from_secs(30));
    wait.until("the revoked member to lose its leader", || {
        block_on(async { outcast.status().await }).is_ok_and(|status| status.leader == 0)
    });
    await_answer(&urls[0], &terms);
    let majority = client(&urls[..2], Some(terms));
    block_on(async { majority.put("a", "secret").await }).unwrap();
    read_until(&mut kept, "events").unwrap();
    let leaked = block_on(async { outcast.get("a").serializable().await });
    assert!(!leaked.is_ok_and(|response| response.count > 0));
}

fn read_until(stream: &mut impl io::Read, text: &str) -> io::Result<()> {
    let mut seen = Vec::new();
    while !seen.ends_with(text.as_bytes()) {
        let mut byte = [0];
        stream.read_exact(&mut byte)?;
        seen.extend(byte);
    }
    Ok(())
}

#[test]
#[ignore = "make test-faults, alone: asserts latency"]
fn stalled_handshakes_do_not_block_other_clients() {
    require_open_files(2_048);
    let directory = tempfile::tempdir().unwrap();
    let ca = Authority::new(directory.path(), "ca");
    let own = ca.certify("member", 1);
    let mut cluster = Cluster::prepare_dipper(1, &[]);
    let member = cluster.member_mut(0);
    member.arguments.extend(flags(&own, &ca.file()));
    for argument in &mut member.arguments {
        *argument = https(argument);
    }
    member.spawn();
    let url = https(&member.client_url);
    let terms = tls(&ca.pem(), &own);
    await_answer(&url, &terms);
    let address = url.trim_start_matches("https://").to_owned();
    // Exceed the limit on concurrent handshakes. Each connection sends a few bytes and then stalls.
    let silent: Vec<TcpStream> = (0..1_500)
        .map(|_| {
            let mut stream = TcpStream::connect(&address).unwrap();
            stream.write_all(&[0x16, 3, 1]).unwrap();
            stream
        })
        .collect();
    let began = Instant::now();
    await_answer(&url, &terms);
    assert!(began.elapsed() < Duration::from_secs(5), "{:?}", began.elapsed());
    drop(silent);
}

#[test]
fn certificates_are_renewed_and_revoked_without_breaking_watches() {
    const WATCHES: usize = 500;
    let directory = tempfile::tempdir().unwrap();
    let (old, new) = (
        Authority::new(directory.path(), "old"),
        Authority::new(directory.path(), "new"),
    );
    let (list, trusted) = (
        directory.path().join("revoked.pem"),
        directory.path().join("trusted.pem"),
    );
    old.revoke(&list, &[]);
    fs::write(&trusted, old.pem()).unwrap();
    let own: Vec<Certified> = (0..3).map(|i| old.certify("member", 10 + i)).collect();
    let mut cluster = Cluster::prepare_dipper(3, &[]);
    for (i, own) in own.iter().enumerate() {
        let member = cluster.member_mut(i);
        member.arguments.extend(flags(own, &trusted));
        member.arguments.push(flag("client-crl-file", &list));
        for argument in &mut member.arguments {
            *argument = https(argument);
        }
        member.spawn();
    }
    let urls: Vec<String> = (0..3).map(|i| https(cluster.client_url(i))).collect();
    let both = old.pem() + &new.pem();
    let (user, gone) = (old.certify("user", 1), old.certify("gone", 2));
    for url in &urls {
        await_answer(url, &tls(&both, &user));
    }
    let client = self::client(&urls, Some(tls(&both, &user)));
    let load = Load::start(client.clone(), "load");
    let watching = client.clone();
    let watchers = block_on(async move {
        let mut watchers = Vec::new();
        for _ in 0..WATCHES {
            watchers.push(watching.watch("watched").await.unwrap());
        }
        watchers
    });

    // Rotate the CA: first make the members trust both CAs, then give them certificates from the new CA.
    replace(&trusted, both.as_bytes());
    std::thread::sleep(READ_AGAIN);
    for (i, own) in own.iter().enumerate() {
        own.become_like(&new.certify("member", 20 + i as u64));
    }
    old.revoke(&list, &[&gone]);
    std::thread::sleep(READ_AGAIN);
    // Use a client that trusts only the new CA. It must connect with a valid client certificate, and must fail with the
    // revoked certificate.
    for url in &urls {
        assert!(
            knock(url, Some((&new.pem(), Some(&user)))).is_ok(),
            "{url} presents the old certificate"
        );
        assert!(
            knock(url, Some((&new.pem(), Some(&gone)))).is_err(),
            "{url} accepts a revoked certificate"
        );
    }
    // A restarted member connects to its peers with the new certificates.
    assert!(cluster.stop(0, Duration::from_secs(10)).success());
    cluster.restart(0);
    await_answer(&urls[0], &tls(&new.pem(), &user));

    block_on(async {
        client.put("watched", "last").await.unwrap();
        for mut watcher in watchers {
            let seen = watcher.next().await.unwrap().unwrap();
            assert_eq!(seen.events.len(), 1);
        }
    });
    println!("{} puts, none failed", load.finish());
}

/// A client's certificate that is looked up for each handshake, as in etcd's client.
#[derive(Debug)]
struct Reloaded(Mutex<Arc<dyn ResolvesClientCert>>);

impl ResolvesClientCert for Reloaded {
    fn resolve(&self, issuers: &[&[u8]], schemes: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        self.0.lock().unwrap().resolve(issuers, schemes)
    }

    fn has_certs(&self) -> bool {
        true
    }
}

#[test]
fn removal_of_a_ca_closes_its_connections_and_fails_no_request() {
    let directory = tempfile::tempdir().unwrap();
    let [old, new, third] = ["old", "new", "third"].map(|name| Authority::new(directory.path(), name));
    let (all, trusted) = (
        old.pem() + &new.pem() + &third.pem(),
        directory.path().join("trusted.pem"),
    );
    fs::write(&trusted, &all).unwrap();
    let own = [10, 11, 12].map(|serial| old.certify("member", serial));
    let mut cluster = Cluster::prepare_dipper(3, &[]);
    for (i, own) in own.iter().enumerate() {
        let member = cluster.member_mut(i);
        member.arguments.extend(flags(own, &trusted));
        for argument in &mut member.arguments {
            *argument = https(argument);
        }
        member.spawn();
    }
    let urls = [0, 1, 2].map(|i| https(cluster.client_url(i)));
    let (former, renewed) = (old.certify("user", 1), new.certify("user", 2));
    let resolver = |own| config_of(&all, Some(own)).client_auth_cert_resolver;
    let reloaded = Arc::new(Reloaded(Mutex::new(resolver(&former))));
    let mut config = config_of(&all, None);
    config.client_auth_cert_resolver = reloaded.clone();
    let terms = Tls::from_rustls(config);
    for url in &urls {
        await_answer(url, &terms);
    }
    let clients = [0, 1, 2].map(|i| client(&urls[i..=i], Some(terms.clone())));
    let loads = clients.clone().map(|client| Load::start(client, "load"));
    let mut watcher = block_on(async { clients[0].watch("a").await }).unwrap();
    let [mut kept, mut closed] = [&renewed, &former].map(|own| connect(&urls[0], &all, own));
    for stream in [&mut kept, &mut closed] {
        let request = "POST /v3/watch HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: 33\r\n\r\n";
        write!(stream, r#"{request}{{"create_request":{{"key":"YQ=="}}}}"#).unwrap();
        read_until(stream, "created").unwrap();
    }

    for (own, ca) in own.iter().zip([&new, &new, &third]) {
        own.become_like(&ca.certify("member", 20));
    }
    *reloaded.0.lock().unwrap() = resolver(&renewed);
    let wait = Wait::up_to(Duration::from_mins(1));
    let without_old = new.pem() + &third.pem();
    wait.until("the members present their new certificates", || {
        let is_renewed = |url: &String| knock(url, Some((&without_old, Some(&renewed)))).is_ok();
        urls.iter().all(is_renewed)
    });
    replace(&trusted, without_old.as_bytes());
    // The stream ends with an error message, before its connection is cut.
    read_until(&mut closed, "server stopped").unwrap();
    wait.until("a connection between peers is cut", || {
        (0..3).any(|i| cluster.member(i).log_text().contains("CA is no longer trusted"))
    });
    std::thread::sleep(READ_AGAIN);
    block_on(async { clients[1].put("a", "secret").await }).unwrap();
    read_until(&mut kept, "events").unwrap();
    assert!(read_until(&mut closed, "events").is_err());
    assert_eq!(block_on(watcher.next()).unwrap().unwrap().events.len(), 1);
    for load in loads {
        assert!(load.finish() > 0);
    }

    replace(&trusted, new.pem().as_bytes());
    wait.until("the peer of a removed CA loses its leader", || {
        block_on(async { clients[2].status().await }).is_ok_and(|status| status.leader == 0)
    });
}

#[test]
fn expiring_ca_is_logged_and_exported() {
    let openssl = openssl::Openssl::new();
    openssl.sign_itself("short-lived", "");
    let by_ca = "-CA short-lived.crt -CAkey short-lived.key -days 365 -addext subjectAltName=IP:127.0.0.1";
    openssl.sign_itself("member", by_ca);
    let mut cluster = Cluster::prepare_dipper(1, &[]);
    let port = Port::reserve();
    let urls = format!("{},{}", cluster.client_url(0), https(&port.url()));
    let member = cluster.member_mut(0);
    member.set_flag("listen-client-urls", &urls);
    member.arguments.extend([
        flag("cert-file", &openssl.file("member.crt")),
        flag("key-file", &openssl.file("member.key")),
        flag("trusted-ca-file", &openssl.file("short-lived.crt")),
    ]);
    cluster.start_all();
    let ends = cluster.metric(0, "dipper_certificate_ends_seconds{side=\"client\"}");
    let days = (ends - api::tls::seconds_since_1970() as f64) / 86_400.0;
    assert!((1.0..=2.0).contains(&days), "{days}");
    cluster
        .member_mut(0)
        .await_log("CN=short-lived", Duration::from_secs(30));
}

#[test]
fn insecure_suite_in_cipher_suites_flag_is_ignored_and_logged() {
    let suites = "--cipher-suites=TLS_RSA_WITH_AES_256_GCM_SHA384,TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256";
    let mut cluster = Cluster::prepare_dipper(1, &["--auto-tls", suites]);
    let member = cluster.member_mut(0);
    for argument in &mut member.arguments {
        if argument.contains("client-urls=") {
            *argument = https(argument);
        }
    }
    member.spawn();
    let url = https(&member.client_url);
    await_answer(&url, &Tls::trusting_anyone().unwrap());
    let log = cluster.member(0).log_text();
    let left_out: Vec<_> = log
        .lines()
        .filter(|line| line.contains("ignoring unsupported cipher suite"))
        .collect();
    assert_eq!(left_out.len(), 1, "{log}");
    assert!(left_out[0].contains("TLS_RSA_WITH_AES_256_GCM_SHA384"), "{log}");
    let config = |suite: &str| {
        let mut provider = provider();
        provider
            .cipher_suites
            .retain(|known| known.suite().as_str() == Some(suite));
        client_config(Arc::new(provider), &[&rustls::version::TLS12], &Trust::Anyone, None).unwrap()
    };
    knock_with(&url, Some(config("TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256"))).unwrap();
    knock_with(&url, Some(config("TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384"))).unwrap_err();
}
