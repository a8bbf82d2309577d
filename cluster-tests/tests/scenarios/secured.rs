//! Clusters with TLS and tokens.

mod tokens;

use std::fs;
use std::io::Write;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use cluster_tests::client::{Client, Credentials, read_cas};
use cluster_tests::cluster::{Cluster, READY_WITHIN, TOKEN};
use cluster_tests::history::History;
use cluster_tests::load::{Load, Shape};
use cluster_tests::metrics::Metrics;
use cluster_tests::ports;
use cluster_tests::seed::Seed;
use cluster_tests::simulation::certificates;
use cluster_tests::wait::until;
use cluster_tests::{apply, simulated};
use rcgen::{
    BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    date_time_ymd,
};
use roster_server::runtime::process::raise_file_limit;
use rustls::ClientConfig;
use rustls::crypto::aws_lc_rs;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::version::{TLS12, TLS13};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinHandle;
use tokio_rustls::TlsConnector;

use crate::three_nodes;

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// Directory of the certificates that a node uses.
fn certs(live: &Path, id: u64) -> String {
    live.join(id.to_string()).display().to_string()
}

/// Copies each node's certificate and key from the directory `from` to the directory `live`, which the
/// nodes read, and writes `cas` to each node's `ca.crt`.
fn install(cluster: &Cluster, from: &Path, cas: &str, live: &Path) {
    for id in cluster.ids() {
        let from = from.join(id.to_string());
        let to = live.join(id.to_string());
        fs::create_dir_all(&to).expect("a directory");
        for name in ["tls.crt", "tls.key"] {
            fs::copy(from.join(name), to.join(name)).expect("it is copied");
        }
        fs::write(to.join("ca.crt"), cas).expect("it is written");
    }
}

/// Restarts all nodes, one after another.
async fn restart_all(cluster: &mut Cluster, more: &[&str]) {
    for id in cluster.ids() {
        cluster.stop(id).await;
        cluster.start(id, more);
        cluster.ready().await;
    }
}

async fn wait_for_log(cluster: &Cluster, id: u64, line: &str, count: usize) {
    until(&format!("node {id} logs {line:?}"), READY_WITHIN, async || {
        let log = cluster.last_log(id);
        if log.matches(line).count() >= count { Ok(()) } else { Err(log) }
    })
    .await;
}

/// Asks all nodes for their status, each time over a new connection, until `stop` is set. Panics if
/// a request fails. It needs no leader, which a busy machine may lose at any time.
fn requests_over_new_connections(cluster: &Cluster, stop: Arc<AtomicBool>) -> JoinHandle<()> {
    let client = cluster.client();
    tokio::spawn(async move {
        while !stop.load(Ordering::Relaxed) {
            let client = client.reconnected();
            for id in client.ids() {
                client.at(id).node().await.unwrap_or_else(|e| panic!("node {id}: {e}"));
            }
        }
    })
}

fn load(client: &Client, history: &History, app: &str) -> Load {
    let ttl = Duration::from_secs(10);
    let shape = Shape {
        app: app.into(),
        writers: 1,
        readers: 1,
        renewers: 2,
        renewer_ttl: ttl,
        lockers: 0,
    };
    Load::start(client, history, &shape, &mut Seed::from_env("secured"))
}

#[apply(simulated)]
async fn an_open_cluster_is_secured_node_by_node_under_load() {
    let mut cluster = three_nodes().start().await;
    let history = History::new();
    let open = load(&cluster.client(), &history, "open");
    restart_all(&mut cluster, &["--certs", &certificates(), "--allow-unauthenticated"]).await;
    cluster.use_token().await;
    let secured = load(&cluster.client(), &history, "secured");
    open.stop().await;
    restart_all(&mut cluster, &["--certs", &certificates()]).await;
    secured.stop().await;
    history.check(&cluster).await;
    let rejected = cluster.client().with_token(None).at(1).get("/v1/apps").await;
    assert_eq!(rejected.expect_err("it has no token").status(), Some(401));
}

#[tokio::test]
async fn nodes_get_new_certificates_and_cas_while_clients_connect() {
    let mut cluster = three_nodes().prepare();
    let old = cluster.create_certificates("a", &[]);
    let new = cluster.create_certificates("b", &[]);
    let ca_of = |dir: &Path| fs::read_to_string(dir.join("ca.crt")).expect("a CA");
    let old_ca = ca_of(&old);
    let new_ca = ca_of(&new);
    let both_cas = format!("{old_ca}{new_ca}");
    let live = old.with_file_name("live");
    install(&cluster, &old, &old_ca, &live);
    // These nodes accept both TLS and plaintext clients on the same port.
    for id in cluster.ids() {
        cluster.start(id, &["--certs", &certs(&live, id), "--allow-unauthenticated"]);
    }
    cluster.ready().await;
    cluster.create_token(1).await;
    let ca_file = live.join("clients-ca.crt");
    fs::write(&ca_file, &both_cas).expect("it is written");
    cluster.use_credentials(Credentials { ca_file, token: TOKEN.into() });
    // Waits until all nodes know the token: `leader` needs a response from each of them.
    cluster.leader().await;

    let stop = Arc::new(AtomicBool::new(false));
    let requests = requests_over_new_connections(&cluster, stop.clone());
    cluster.create_certificates("a", &["--replace"]);
    let steps = [(&old, &old_ca), (&old, &both_cas), (&new, &both_cas), (&new, &new_ca)];
    for (count, (from, cas)) in (1..).zip(steps) {
        install(&cluster, from, cas, &live);
        for id in cluster.ids() {
            wait_for_log(&cluster, id, "using new certificates", count).await;
        }
    }
    fs::write(live.join("1/tls.crt"), "broken").expect("it is written");
    wait_for_log(&cluster, 1, "the new files are not used: tls.crt", 1).await;
    let status = cluster.client().at(2).get("/v1/cluster").await.expect("a response").json();
    let mut alarms = status["alarms"].as_array().expect("a list").iter();
    assert!(alarms.any(|alarm| alarm["code"] == "certificate-unused"), "{status}");
    stop.store(true, Ordering::Relaxed);
    requests.await.expect("no request failed");

    // Existing connections between the nodes still use the old certificates. Restart a node to
    // check that the nodes can also open new connections to each other.
    cluster.stop(3).await;
    cluster.start(3, &["--certs", &certs(&live, 3)]);
    cluster.ready().await;
}

/// A CA that was not created by `roster cert create`.
struct Ca {
    issuer: Issuer<'static, KeyPair>,
    pem: String,
}

impl Ca {
    fn new() -> Self {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate().expect("a key");
        let pem = params.self_signed(&key).expect("it is signed").pem();
        Self { issuer: Issuer::new(params, key), pem }
    }

    /// Returns a certificate for these names that is valid from 2020 until `end`, with its key.
    fn issue(&self, names: &[&str], end: SystemTime) -> Pair {
        self.issue_from(names, date_time_ymd(2020, 1, 1).into(), end)
    }

    fn issue_from(&self, names: &[&str], begin: SystemTime, end: SystemTime) -> Pair {
        let names: Vec<_> = names.iter().map(|name| (*name).to_owned()).collect();
        let mut params = CertificateParams::new(names).expect("names");
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        params.not_before = begin.into();
        params.not_after = end.into();
        let key = KeyPair::generate().expect("a key");
        let certificate = params.signed_by(&key, &self.issuer).expect("it is signed").pem();
        Pair { certificate, key: key.serialize_pem() }
    }
}

struct Pair {
    certificate: String,
    key: String,
}

impl Pair {
    fn write(&self, dir: &Path, name: &str) {
        fs::write(dir.join(format!("{name}.crt")), &self.certificate).expect("it is written");
        let key = dir.join(format!("{name}.key"));
        fs::write(&key, &self.key).expect("it is written");
        let private = std::os::unix::fs::PermissionsExt::from_mode(0o600);
        fs::set_permissions(key, private).expect("it becomes private");
    }
}

/// Sends an HTTP request and returns the first eight bytes of the response, or an error if there is
/// no response.
async fn send_request(mut stream: impl AsyncRead + AsyncWrite + Unpin) -> std::io::Result<String> {
    stream
        .write_all(b"POST /peer/hello HTTP/1.1\r\nhost: node\r\ncontent-length: 0\r\n\r\n")
        .await?;
    let mut begin = [0; 8];
    stream.read_exact(&mut begin).await?;
    Ok(String::from_utf8_lossy(&begin).into_owned())
}

/// Like [`send_request`], but connects to the peer port over TLS and presents the certificate `pair`, as
/// another node would.
async fn send_as_node(
    peer: SocketAddr,
    ca_file: &Path,
    pair: Option<&Pair>,
    version: &'static rustls::SupportedProtocolVersion,
) -> std::io::Result<String> {
    let config = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
        .with_protocol_versions(&[version])
        .expect("a version")
        .with_root_certificates(read_cas(ca_file));
    let config = match pair {
        Some(Pair { certificate, key }) => {
            let certificate = CertificateDer::from_pem_slice(certificate.as_bytes()).expect("PEM");
            let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).expect("PEM");
            config.with_client_auth_cert(vec![certificate], key).expect("they fit")
        }
        None => config.with_no_client_auth(),
    };
    let name = ServerName::try_from("node.roster").expect("a name");
    let stream = TcpStream::connect(peer).await?;
    send_request(TlsConnector::from(Arc::new(config)).connect(name, stream).await?).await
}

#[tokio::test]
async fn a_web_page_cannot_use_a_browser_to_reach_the_peer_port() {
    let cluster = three_nodes().nodes(1).start().await;
    let peer_port = Client::new([(1, cluster.peer(1))].into());
    for path in ["/peer/hello", "/leader/propose"] {
        let request = peer_port.at(1).request(reqwest::Method::POST, path);
        let request = request.header("origin", "http://example.org").header("roster-from", "1");
        let rejected = peer_port.at(1).send(request).await.expect_err("it is rejected");
        assert_eq!(rejected.status(), Some(421), "{path}: {rejected}");
    }
}

#[tokio::test]
async fn strangers_neither_get_a_response_from_the_peer_port_nor_keep_others_out() {
    raise_file_limit();
    let mut cluster = three_nodes().nodes(1).set("--max-connections", 400).prepare();
    let api = cluster.api(1);
    let peer = cluster.peer(1);
    let plain = ports::free(api.ip(), 1)[0];
    let dir = cluster.create_certificates("unused", &[]).with_file_name("certs");
    fs::create_dir(&dir).expect("a directory");
    let ca = Ca::new();
    let other_ca = Ca::new();
    let host = api.ip().to_string();
    let next_year = SystemTime::now() + DAY * 365;
    let node = ca.issue(&["node.roster"], next_year);
    node.write(&dir, "tls");
    ca.issue(&[&host], SystemTime::now() + DAY * 10).write(&dir, "api");
    let ca_file = dir.join("ca.crt");
    fs::write(&ca_file, &ca.pem).expect("it is written");
    cluster.use_credentials(Credentials { ca_file: ca_file.clone(), token: TOKEN.into() });
    let certs = dir.display().to_string();
    cluster.start(1, &["--certs", &certs, "--listen-plain", &plain.to_string()]);
    cluster.ready().await;
    cluster.create_token(1).await;
    let client = cluster.client();
    let one = client.at(1).register("pay", "a", "1h").await.expect("registered");

    // The certificate of the API expires soon, which raises an alarm.
    let status = client.at(1).get("/v1/cluster").await.expect("a status").json();
    assert_eq!(status["alarms"][0]["code"], "certificate-expires", "{status}");
    let expires = "roster_certificate_expires_timestamp_seconds";
    let expires = Metrics::of(&client.at(1)).await.expect("metrics").value(expires, &[]);
    let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970").as_secs_f64();
    let days = (expires - now) / DAY.as_secs_f64();
    assert!((9.9..=10.0).contains(&days), "{days}");

    // The port without TLS also requires tokens.
    let no_token = Client::new([(1, plain)].into()).at(1).get("/v1/apps").await;
    assert_eq!(no_token.expect_err("it has no token").status(), Some(401));

    // Open more connections than `--max-connections`, and leave each open after a request without a
    // token. They must not lock out a client that has a token.
    let mut rejected = Vec::new();
    for _ in 0..500 {
        let mut stream = TcpStream::connect(plain).await.expect("it is open");
        send_request(&mut stream).await.expect("a response");
        rejected.push(stream);
    }
    let plain = Client::new([(1, plain)].into());
    let request = plain.at(1).request(reqwest::Method::GET, "/v1/apps").bearer_auth(TOKEN);
    plain.at(1).send(request).await.expect("there is capacity for a client with a token");

    let tls12 = &TLS12;
    let tls13 = &TLS13;
    let expired = ca.issue(&["node.roster"], SystemTime::now() - DAY);
    let client_of_ca = ca.issue(&["client.example"], next_year);
    let foreign = other_ca.issue(&["node.roster"], next_year);
    let strangers = [
        (None, tls13, "it has no certificate"),
        (Some(&foreign), tls13, "its certificate is not signed by a CA in ca.crt"),
        (Some(&client_of_ca), tls13, "it does not contain the name node.roster"),
        (Some(&expired), tls13, "its certificate has expired"),
        (Some(&node), tls12, "it does not support TLS 1.3"),
    ];
    for (pair, version, why) in strangers {
        let response = send_as_node(peer, &ca_file, pair, version).await;
        assert!(response.is_err(), "{why}: {response:?}");
        wait_for_log(&cluster, 1, why, 1).await;
    }
    let response = send_request(TcpStream::connect(peer).await.expect("it is open")).await;
    assert!(response.is_err(), "without TLS: {response:?}");
    wait_for_log(&cluster, 1, "it does not use TLS", 1).await;

    // Open more connections than the node accepts, and finish the TLS handshake on none of them.
    let mut unfinished = Vec::new();
    for port in [api, peer] {
        for number in 0..1_000 {
            let mut stream = std::net::TcpStream::connect(port).expect("it is open");
            // Send the first bytes of a ClientHello, or nothing. Fails without harm if the node has
            // already closed the connection.
            drop(stream.write_all(&[0x16, 3, 1][..number % 2 * 3]));
            unfinished.push(stream);
        }
    }
    let renewed = cluster.client().at(1).heartbeat("pay", "a", one.incarnation).await;
    renewed.expect("there is capacity for others");
    // A peer must still get through. The node may close the peer's connection in favour of newer
    // ones, so retry, as a real peer would.
    let response = until("a node gets a response", Duration::from_secs(10), async || {
        send_as_node(peer, &ca_file, Some(&node), tls13).await
    })
    .await;
    assert_eq!(response, "HTTP/1.1");
}

/// Prepares a secured cluster of one node. Also returns a function that writes a certificate with a
/// given validity period, and the directory for `--certs`, which so far contains only `ca.crt`.
fn one_secured_node() -> (Cluster, impl Fn(SystemTime, SystemTime), String) {
    let mut cluster = three_nodes().nodes(1).prepare();
    let dir = cluster.create_certificates("unused", &[]).with_file_name("certs");
    fs::create_dir(&dir).expect("a directory");
    let ca = Ca::new();
    let ca_file = dir.join("ca.crt");
    fs::write(&ca_file, &ca.pem).expect("it is written");
    cluster.use_credentials(Credentials { ca_file, token: TOKEN.into() });
    let host = cluster.api(1).ip().to_string();
    let certs = dir.display().to_string();
    let issue =
        move |begin, end| ca.issue_from(&["node.roster", &host], begin, end).write(&dir, "tls");
    (cluster, issue, certs)
}

#[tokio::test]
async fn a_node_waits_for_a_certificate_that_is_not_valid_yet() {
    let (mut cluster, issue, certs) = one_secured_node();
    let now = SystemTime::now();
    issue(now + DAY, now + DAY * 2);
    cluster.start(1, &["--certs", &certs]);
    wait_for_log(&cluster, 1, "waiting to start: tls.crt is not valid until", 1).await;
    cluster.stop(1).await;
    let shown = String::from_utf8(cluster.run(&["cert", "show", &certs]).await.stdout);
    assert!(shown.as_ref().is_ok_and(|shown| shown.contains("(not before ")), "{shown:?}");

    issue(SystemTime::now() + Duration::from_secs(4), now + DAY);
    cluster.start(1, &["--certs", &certs]);
    cluster.ready().await;
}

/// `deploy/roster.service` restarts a node after any exit code except 2.
#[tokio::test]
async fn a_node_is_to_be_restarted_while_its_files_are_missing_or_expired() {
    let (mut cluster, issue, certs) = one_secured_node();
    let mut ends_with_1 = async |arguments: &[&str], why: &str| {
        cluster.start(1, arguments);
        let (status, log) = cluster.ends(1, READY_WITHIN).await;
        assert!(status.code() == Some(1) && log.contains(why), "{status}: {log}");
    };
    ends_with_1(&["--certs", &certs], "tls.crt is missing").await;
    issue(SystemTime::now() - DAY * 2, SystemTime::now() - DAY);
    ends_with_1(&["--certs", &certs], "tls.crt expired").await;
    ends_with_1(&["--restore", &format!("{certs}/not-mounted/backup")], "cannot open").await;
}

#[tokio::test]
async fn a_certificate_for_a_day_raises_the_alarm_only_near_its_end_and_until_it_is_replaced() {
    let (mut cluster, issue, certs) = one_secured_node();
    let now = SystemTime::now();
    let hour = DAY / 24;
    // cert-manager renews a certificate when a third of its lifetime is left.
    issue(now - hour * 16, now + hour * 8);
    cluster.start(1, &["--certs", &certs]);
    cluster.ready().await;
    cluster.create_token(1).await;
    let client = cluster.client();
    let has_alarm = async |expected: bool| {
        let status = client.at(1).get("/v1/cluster").await.expect("a status").json();
        let mut alarms = status["alarms"].as_array().expect("a list").iter();
        assert_eq!(
            alarms.any(|alarm| alarm["code"] == "certificate-expires"),
            expected,
            "{status}"
        );
        // The Prometheus alert compares this metric with the current time.
        let metrics = Metrics::of(&client.at(1)).await.expect("metrics");
        let begins = metrics.value("roster_certificate_alarm_timestamp_seconds", &[]);
        assert_eq!(UNIX_EPOCH + Duration::from_secs_f64(begins) <= SystemTime::now(), expected);
    };
    has_alarm(false).await;
    issue(now - hour * 23, now + hour);
    wait_for_log(&cluster, 1, "using new certificates", 1).await;
    has_alarm(true).await;
    issue(now, now + DAY);
    wait_for_log(&cluster, 1, "using new certificates", 2).await;
    has_alarm(false).await;
}

#[tokio::test]
async fn strangers_at_the_peer_port_of_an_open_node_take_only_a_few_of_its_files() {
    raise_file_limit();
    let cluster = three_nodes().nodes(1).start().await;
    let mut strangers = Vec::new();
    for _ in 0..600 {
        let mut stream = TcpStream::connect(cluster.peer(1)).await.expect("it is accepted");
        drop(send_request(&mut stream).await);
        strangers.push(stream);
    }
    let metrics = Metrics::of(&cluster.client().at(1)).await;
    let open = metrics.expect("metrics").value("process_open_fds", &[]);
    assert!(open < 400.0, "{open} files are open");
}
