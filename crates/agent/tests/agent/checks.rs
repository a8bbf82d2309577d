//! Tests of what each kind of health check counts as healthy, and of the thresholds.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use parking_lot::Mutex;
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use roster_agent::Service;
use rustls::ServerConfig;
use rustls::crypto::aws_lc_rs::default_provider;
use serde_json::{Value, json};
use simulator::{apply, simulated};
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, Command};
use tokio::time::{Instant, sleep, sleep_until};
use tokio_rustls::TlsAcceptor;

use crate::{Local, any_port, service};

const OK: &str = "HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nUP";
const FAILING: &str = "HTTP/1.1 503 Service Unavailable\r\ncontent-length: 6\r\n\r\nsecret";
const LOOPING: &str = "HTTP/1.1 302 Found\r\nlocation: /\r\n\r\n";

/// Starts a server that sends `response`, followed by `again` in an endless loop. It never closes a
/// connection first.
fn server(
    response: impl Fn() -> &'static str + Send + 'static,
    again: &'static [u8],
) -> SocketAddr {
    let listener = roster_world::listen(any_port()).expect("it listens");
    let address = listener.local_addr().expect("an address");
    tokio::spawn(async move {
        while let Ok((mut socket, _)) = listener.accept().await {
            let response = response();
            tokio::spawn(async move {
                let _ = socket.read(&mut [0; 1024]).await?;
                socket.write_all(response.as_bytes()).await?;
                while !again.is_empty() {
                    socket.write_all(again).await?;
                }
                socket.read(&mut [0]).await
            });
        }
    });
    address
}

/// The requests that a server has received, with each line break replaced by `|`.
type Requests = Arc<Mutex<Vec<String>>>;

/// Starts a server that records its requests. It redirects `/STATUS?LOCATION` and responds to
/// everything else with 200.
fn recording_server() -> (SocketAddr, Requests) {
    let listener = roster_world::listen(any_port()).expect("it listens");
    let address = listener.local_addr().expect("an address");
    let requests = Requests::default();
    let of_server = requests.clone();
    tokio::spawn(async move {
        while let Ok((mut socket, _)) = listener.accept().await {
            let mut request = Vec::with_capacity(4096);
            socket.read_buf(&mut request).await.expect("a request");
            let request = String::from_utf8(request).expect("a string").replace("\r\n", "|");
            let target = request.split(' ').nth(1).expect("a target");
            let response = match target[1..].split_once('?') {
                Some((status, to)) if status.starts_with('3') => {
                    format!("HTTP/1.1 {status} Moved\r\nlocation: {to}\r\n\r\n")
                }
                _ => OK.into(),
            };
            of_server.lock().push(request);
            socket.write_all(response.as_bytes()).await.expect("sent");
        }
    });
    (address, requests)
}

/// Runs a check once, and returns its result.
async fn result_of(mut check: Value) -> String {
    (check["timeout"], check["jitter"]) = ("1h".into(), "0s".into());
    start([check]).first_result("service:pay").await
}

fn start(checks: impl IntoIterator<Item = Value>) -> Local {
    let local = Local::start();
    local
        .agent
        .set_services(vec![service(json!({"name": "pay", "check": Vec::from_iter(checks)}))]);
    local
}

#[apply(simulated)]
async fn an_http_check_evaluates_status_and_body_and_delays_no_other_check() {
    let stalling = "HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\nUP";
    let endless = "HTTP/1.1 200 OK\r\n\r\n";
    let in_parts = "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n2\r\nis\r\n1\r\nU\r\n1\r\nP\r\n0\r\n\r\n";
    let large = &*format!("{endless}{}UP", "x".repeat(2_000_000)).leak();
    let crowded = &*format!("HTTP/1.1 204 No Content\r\n{}\r\n", "a: b\r\n".repeat(300)).leak();
    let cases: [(_, &[u8], _, _); _] = [
        (OK, b"", json!({}), "passing 200 OK"),
        (OK, b"", json!({"contains": "UP"}), "passing 200 OK"),
        (OK, b"", json!({"contains": "up"}), "critical 200 OK, but without \"up\""),
        (OK, b"", json!({"status": [204]}), "critical 200 OK"),
        (FAILING, b"", json!({}), "critical 503 Service Unavailable"),
        (FAILING, b"", json!({"status": [200, 503]}), "passing 503 Service Unavailable"),
        (LOOPING, b"", json!({}), "critical 302 Found, but follow_redirects is off"),
        (LOOPING, b"", json!({"follow_redirects": true}), "critical more than 10 redirects"),
        (LOOPING, b"", json!({"follow_redirects": true, "status": [302]}), "passing 302 Found"),
        ("", b"", json!({}), "critical no response within 2s"),
        (stalling, b"", json!({}), "passing 200 OK"),
        (
            stalling,
            b"",
            json!({"contains": "up"}),
            "critical 200 OK, but without \"up\" until the timeout",
        ),
        (in_parts, b"", json!({"contains": "sUP"}), "passing 200 OK"),
        (large, b"", json!({"contains": "UP"}), "passing 200 OK"),
        (endless, &[b'x'; 65_536], json!({}), "passing 200 OK"),
        (
            endless,
            &[b'x'; 65_536],
            json!({"contains": "UP"}),
            "critical 200 OK, but without \"UP\" in the first 4 MiB of the response body",
        ),
        ("HTTP/1.1 103 Early Hints\r\n\r\nHTTP/1.0 200\n\n", b"", json!({}), "passing 200 OK"),
        ("HTTP/1.1 200 OK\r\na : b\r\n c\r\nd e: f\r\n\r\n", b"", json!({}), "passing 200 OK"),
        (crowded, b"", json!({}), "passing 204 No Content"),
        (
            "SSH-2.0\r\n",
            b"",
            json!({}),
            "critical the response is not valid HTTP/1: invalid HTTP version parsed",
        ),
    ];
    let addresses = cases.each_ref().map(|&(response, again, ..)| server(move || response, again));
    let local = start(cases.iter().zip(addresses).map(|((.., options, _), address)| {
        let mut check = options.clone();
        check["http"] = format!("http://me:secret@{address}/health?key=secret").into();
        check
    }));
    // Each check starts within its jitter of 0.5 s. Running them sequentially would take longer.
    sleep(Duration::from_millis(2_600)).await;
    for (((.., expected), address), number) in cases.iter().zip(addresses).zip(1..) {
        let check = local.check(&format!("service:pay:{number}")).await;
        assert_eq!(check.replace(&format!("GET {address}/health: "), ""), *expected);
    }
}

#[tokio::test]
async fn a_check_sends_the_same_request_as_consul() {
    let usual = "User-Agent: Roster health check|Accept: text/plain, text/*, */*|Connection: close";
    for (url, mut check, expected) in [
        ("HTTP://HOST#top", json!({}), "GET / HTTP/1.1|Host: HOST|USUAL||"),
        ("http://:PORT?a", json!({}), "GET /?a HTTP/1.1|Host: localhost:PORT|USUAL||"),
        (
            "http://HOST/a \"é\"|%2F?b=\"c d\"",
            json!({}),
            "GET /a%20%22%C3%A9%22%7C%2F?b=%22c%20d%22 HTTP/1.1|Host: HOST|USUAL||",
        ),
        (
            "http://u:p%40s$w@HOST",
            json!({"method": "POST"}),
            "POST / HTTP/1.1|Host: HOST|USUAL|Authorization: Basic dTpwQHMkdw==|Content-Length: 0||",
        ),
        (
            "http://HOST",
            json!({"body": "b", "headers": {"host": "pay", "Content-Length": "7"}}),
            "GET / HTTP/1.1|Host: pay|USUAL|Content-Length: 1||b",
        ),
    ] {
        let (address, requests) = recording_server();
        let filled = |text: &str| {
            text.replace("HOST", &address.to_string()).replace("PORT", &address.port().to_string())
        };
        check["http"] = filled(url).into();
        let result = result_of(check).await;
        assert!(result.starts_with("passing"), "{url}: {result}");
        assert_eq!(requests.lock()[0], filled(expected).replace("USUAL", usual));
    }
}

#[tokio::test]
async fn a_redirect_does_not_leak_secrets_to_another_server() {
    let parts = ["POST", "Host: pay", "Authorization", "Cookie", "X-Key", "||body"];
    for (path, expected) in [
        ("307?/end", &parts[..]),
        ("303?end", &["Host: pay", "Authorization", "Cookie", "X-Key"]),
        ("308?//127.0.0.1:OTHER/end", &["POST", "X-Key", "||body"]),
        ("307?http://localhost:OTHER/end?secret", &["POST"]),
    ] {
        let (first, at_first) = recording_server();
        let (other, at_other) = recording_server();
        let path = path.replace("OTHER", &other.port().to_string());
        let result = result_of(json!({
            "follow_redirects": true,
            "http": format!("http://me:secret@{first}/{path}"), "method": "POST", "body": "body",
            "headers": {"Host": "pay", "cookie": "secret", "X-Key": "secret"},
        }))
        .await;
        assert!(result.starts_with("passing") && result.ends_with("/end: 200 OK"), "{result}");
        assert!(!result.contains("secret"), "{result}");
        let requests = [at_first.lock().clone(), at_other.lock().clone()].concat();
        let last = requests.iter().find(|it| it.contains(" /end")).expect("it has arrived");
        assert_eq!(Vec::from_iter(parts.into_iter().filter(|it| last.contains(it))), expected);
    }
}

#[apply(simulated)]
async fn a_check_from_consuls_port_follows_redirects_unless_it_disables_them() {
    let local = Local::start();
    let url = format!("http://{}/302?/end", recording_server().0);
    let checks =
        [false, true].map(|it| json!({"HTTP": url, "Interval": "1s", "DisableRedirects": it}));
    local.put("service/register", &json!({"Name": "pay", "Checks": checks}).to_string()).await;
    assert!(local.first_result("service:pay:1").await.ends_with("/end: 200 OK"));
    assert!(local.first_result("service:pay:2").await.ends_with("follow_redirects is off"));
}

#[apply(simulated)]
async fn an_invalid_check_reports_the_mistake_but_never_its_password() {
    for (check, expected) in [
        (json!({"http": "ftp://db/?key=secret"}), "\"ftp://db/?…\" is not a URL"),
        (json!({"http": "ftp://db/?user=a@b&key=secret"}), "\"…\" is not a URL"),
        (json!({"http": "ftp://me:secret@db/"}), "\"…@db/\" is not a URL that begins with http://"),
        (json!({"http": "http://db:99999/a b"}), "is not a URL: invalid port number"),
        (json!({"http": "http://me:secret/1@db/"}), "in a password, write / ? # as %2F"),
        (json!({"tcp": "postgres://me:secret@db:5432"}), "is not HOST:PORT"),
        (json!({"http": "https://db", "cert_file": "a"}), "needs both cert_file and key_file"),
        (json!({"http": "https://db", "ca_file": "a", "tls_skip_verify": true}), "remove one"),
        (json!({"tcp": "db:1", "ca_file": "a"}), "if `http` is set or `tls` is true"),
    ] {
        let service = serde_json::from_value::<Service>(json!({"name": "pay", "check": [check]}));
        let error = service.expect_err(expected).to_string();
        assert!(error.contains(expected) && !error.contains("secret"), "{error}");
    }
    // This password is parsed as a port and a path.
    let result = result_of(json!({"http": "http://me:1/secret@db/"})).await;
    assert!(
        result.starts_with(
            "critical GET <URL hidden: an @ after the host may indicate a password>: "
        ),
        "{result}"
    );
    assert!(!result.contains("secret"), "{result}");
}

#[tokio::test]
async fn a_server_may_respond_before_it_receives_the_request() {
    let listeners = [(); 16].map(|()| std::net::TcpListener::bind(any_port()).expect("it listens"));
    let local = start(listeners.iter().map(|it| {
        let url = format!("http://{}/", it.local_addr().expect("an address"));
        json!({"http": url, "timeout": "1h", "interval": "1h", "jitter": "0s"})
    }));
    // The servers run on their own threads, so some respond before the agent has noticed that it is
    // connected.
    for listener in listeners {
        drop(roster_world::blocking(move || {
            let (mut socket, _) = listener.accept()?;
            io::Write::write_all(&mut socket, OK.as_bytes())?;
            io::copy(&mut socket, &mut io::sink())
        }));
    }
    for number in 1..=16 {
        let result = local.first_result(&format!("service:pay:{number}")).await;
        assert!(result.starts_with("passing"), "{result}");
    }
}

#[apply(simulated)]
async fn only_consecutive_results_change_the_health() {
    let response = Arc::new(Mutex::new(FAILING));
    let of_server = response.clone();
    let address = server(move || *of_server.lock(), b"");
    let local = start([json!({
        "http": format!("http://{address}"), "interval": "1s", "jitter": "0s", "healthy_after": 2, "unhealthy_after": 3,
    })]);
    let mut between_runs = Instant::now() + Duration::from_millis(500);
    let mut seen = String::new();
    for result in "-+-++--+---+-++".chars() {
        *response.lock() = if result == '+' { OK } else { FAILING };
        sleep_until(between_runs).await;
        between_runs += Duration::from_secs(1);
        seen.push(if local.check("service:pay").await.starts_with("passing") { '+' } else { '-' });
    }
    assert_eq!(seen, "----++++++----+");
}

#[apply(simulated)]
async fn a_tcp_check_needs_an_open_port() {
    let open = server(|| "", b"");
    let local =
        start([open, SocketAddr::new(open.ip(), 2)].map(|it| json!({"tcp": it.to_string()})));
    assert_eq!(local.first_result("service:pay:1").await, format!("passing TCP {open}: connected"));
    let closed = local.first_result("service:pay:2").await;
    assert!(closed.starts_with("critical") && closed.contains("refused"), "{closed}");
}

#[tokio::test]
async fn a_command_passes_by_its_exit_code_and_leaves_no_process_behind() {
    let shell = |line| json!({"command": ["sh", "-c", line], "timeout": "1h", "interval": "1h"});
    let local = start([
        // `sleep` inherits the pipes, so the check could not finish while it is running.
        shell("sleep 3600 & echo fine"),
        shell("head -c 1000000 /dev/zero | tr '\\0' x >&2; exit 3"),
        json!({"command": ["/nowhere"]}),
        json!({"command": ["sleep", "3600"], "timeout": "10ms"}),
    ]);
    assert_eq!(local.first_result("service:pay:1").await, "passing sh: exit status: 0: fine");
    let long = local.first_result("service:pay:2").await;
    assert_eq!(long, format!("critical {:x<256}", "sh: exit status: 3: "));
    assert!(
        local.first_result("service:pay:3").await.starts_with("critical /nowhere: cannot run it")
    );
    assert_eq!(
        local.first_result("service:pay:4").await,
        "critical sleep: no response within 10ms"
    );
}

#[tokio::test]
async fn https_needs_a_trusted_certificate_but_no_clean_shutdown() {
    let own = rcgen::generate_simple_self_signed(["localhost".to_owned()]).expect("a certificate");
    let key = own.signing_key.serialize_der().try_into().expect("a key");
    let config = ServerConfig::builder_with_provider(Arc::new(default_provider()));
    let config =
        config.with_safe_default_protocol_versions().expect("versions").with_no_client_auth();
    let config = config.with_single_cert(vec![own.cert.der().clone()], key).expect("they match");
    let acceptor = TlsAcceptor::from(Arc::new(config));
    let listener = roster_world::listen(any_port()).expect("a port");
    let url = format!("https://{}/", listener.local_addr().expect("an address"));
    tokio::spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            let Ok(mut stream) = acceptor.accept(socket).await else { continue };
            drop(stream.read(&mut [0; 1024]).await);
            drop(stream.write_all(b"HTTP/1.0 200 OK\r\n\r\nUP").await);
        }
    });
    let local = start([true, false].map(
        |skips| json!({"http": url, "contains": "UP", "tls_skip_verify": skips, "timeout": "1h"}),
    ));
    assert!(local.first_result("service:pay:1").await.starts_with("passing"));
    let untrusted = local.first_result("service:pay:2").await;
    assert!(untrusted.starts_with("critical") && untrusted.contains("certificate"), "{untrusted}");
}

/// A directory of `NAME.pem` and `NAME.key` files, for OpenSSL test servers and their checks.
struct Certificates(TempDir);

impl Certificates {
    /// Creates the CAs `ca` and `stranger`, and the certificates `server` and `client`, issued by
    /// `ca`. All are for `localhost`.
    fn new() -> Self {
        let dir = Self(tempfile::tempdir().expect("a directory"));
        let new = |name: &str, is_ca| {
            let mut params = CertificateParams::new(["localhost".to_owned()]).expect("a name");
            params.distinguished_name.push(DnType::CommonName, name);
            params.is_ca = is_ca;
            let key = KeyPair::generate().expect("a key");
            fs::write(dir.path(name, "key"), key.serialize_pem()).expect("written");
            (params, key)
        };
        let [ca, _] = ["ca", "stranger"].map(|name| {
            let (params, key) = new(name, IsCa::Ca(BasicConstraints::Unconstrained));
            let pem = params.self_signed(&key).expect("signed").pem();
            fs::write(dir.path(name, "pem"), pem).expect("written");
            Issuer::new(params, key)
        });
        for name in ["server", "client"] {
            let (params, key) = new(name, IsCa::NoCa);
            let pem = params.signed_by(&key, &ca).expect("signed").pem();
            fs::write(dir.path(name, "pem"), pem).expect("written");
        }
        dir
    }

    fn path(&self, name: &str, extension: &str) -> PathBuf {
        self.0.path().join(name).with_extension(extension)
    }

    /// Starts `openssl s_server`, and returns it with its `localhost:PORT`.
    async fn serve(&self, name: &str, options: &str) -> (Child, String) {
        let line =
            format!("s_server -accept 127.0.0.1:0 -www -cert {name}.pem -key {name}.key {options}");
        let mut server = Command::new("openssl")
            .args(line.split_whitespace())
            .current_dir(&self.0)
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .kill_on_drop(true)
            .spawn()
            .expect("openssl is installed");
        let mut lines = BufReader::new(server.stdout.as_mut().expect("a pipe")).lines();
        loop {
            let line = lines.next_line().await.expect("its output").expect("it listens");
            if let Some(port) = line.strip_prefix("ACCEPT 127.0.0.1:") {
                return (server, format!("localhost:{port}"));
            }
        }
    }

    /// Returns a check that trusts `ca`, unless `fields` say otherwise.
    fn check(&self, kind: &str, target: &str, fields: &Value) -> Value {
        let mut check = json!({
            kind: target, "tls": true, "ca_file": self.path("ca", "pem"), "timeout": "1h", "jitter": "0s",
        });
        for (key, value) in fields.as_object().expect("fields") {
            check[key] = value.clone();
        }
        check
    }
}

const MUTUAL: &str = "-Verify 1 -verify_return_error -CAfile ca.pem";

#[tokio::test]
async fn a_tls_failure_suggests_a_fix() {
    let files = Certificates::new();
    let client = |cert, key| json!({"cert_file": files.path(cert, "pem"), "key_file": files.path(key, "key")});
    let mutual_in_tls_1_2 = format!("{MUTUAL} -tls1_2");
    for (name, options, fields, expected) in [
        ("server", "", json!({}), "200 OK"),
        ("server", "-alpn h2", json!({}), "200 OK"),
        ("server", MUTUAL, client("client", "client"), "200 OK"),
        (
            "server",
            "-tls1_2 -cipher ECDHE-ECDSA-AES128-SHA",
            json!({}),
            "enable ECDHE with AES-GCM on the server, or use a command check",
        ),
        (
            "ca",
            "",
            json!({}),
            "issue a new certificate with basicConstraints=CA:FALSE, or set tls_skip_verify",
        ),
        ("ca", "", json!({"ca_file": null, "tls_skip_verify": true}), "200 OK"),
        (
            "server",
            "",
            json!({"ca_file": files.path("stranger", "pem")}),
            "add the CA to ca_file or to the system trust store, or set tls_skip_verify",
        ),
        (
            "server",
            "",
            json!({"tls_server_name": "pay"}),
            "set tls_server_name to one of the listed names, or set tls_skip_verify",
        ),
        (
            "server",
            mutual_in_tls_1_2.as_str(),
            json!({}),
            "set cert_file and key_file to one that it trusts",
        ),
        ("server", MUTUAL, json!({}), "set cert_file and key_file to one that it trusts"),
        (
            "server",
            MUTUAL,
            client("client", "server"),
            "the key does not match the certificate in cert_file",
        ),
    ] {
        let (_server, address) = files.serve(name, options).await;
        let result = result_of(files.check("http", &format!("https://{address}"), &fields)).await;
        assert!(result.ends_with(expected), "{options} {fields}: {result}");
    }
}

#[tokio::test]
async fn renewed_certificate_files_take_effect_on_the_next_run() {
    let files = Certificates::new();
    let renew = |[ca, cert]: [&str; 2]| {
        for (from, to, extension) in
            [(ca, "trusted", "pem"), (cert, "own", "pem"), (cert, "own", "key")]
        {
            fs::copy(files.path(from, extension), files.path(to, extension)).expect("copied");
        }
    };
    // With TLS 1.3, the server rejects the client's certificate only after the handshake.
    let (_server, address) = files.serve("server", &format!("{MUTUAL} -tls1_2")).await;
    let fields = json!({
        "ca_file": files.path("trusted", "pem"), "interval": "50ms",
        "cert_file": files.path("own", "pem"), "key_file": files.path("own", "key"),
    });
    let local = start([files.check("tcp", &address, &fields)]);
    for (names, expected) in [
        (["stranger", "client"], "from an unknown CA"),
        (["ca", "client"], "passing"),
        (["ca", "stranger"], "asks for a client certificate"),
    ] {
        renew(names);
        while !local.check("service:pay").await.contains(expected) {
            sleep(Duration::from_millis(10)).await;
        }
    }
}

#[apply(simulated)]
async fn a_grpc_check_ignores_bytes_after_the_first_message() {
    const SERVING_THEN_NOT_SERVING: &[u8] = &[0, 0, 0, 0, 2, 8, 1, 0, 0, 0, 0, 2, 8, 2];
    let listener = roster_world::listen(any_port()).expect("it listens");
    let address = listener.local_addr().expect("an address");
    tokio::spawn(async move {
        let (socket, _) = listener.accept().await.expect("a connection");
        let mut connection = h2::server::handshake(socket).await.expect("HTTP/2");
        let (_request, mut respond) = connection.accept().await.expect("a call").expect("valid");
        let mut stream = respond.send_response(http::Response::new(()), false).expect("sent");
        stream.send_data(SERVING_THEN_NOT_SERVING.into(), false).expect("sent");
        let mut trailers = http::HeaderMap::new();
        trailers.insert("grpc-status", http::HeaderValue::from_static("0"));
        stream.send_trailers(trailers).expect("sent");
        while let Some(Ok(_)) = connection.accept().await {}
    });
    let result = result_of(json!({"grpc": address.to_string()})).await;
    assert!(result.starts_with("passing"), "{result}");
}
