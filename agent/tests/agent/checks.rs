//! What each kind of check counts as healthy, and the thresholds.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rustls::ServerConfig;
use rustls::crypto::aws_lc_rs::default_provider;
use serde_json::{Value, json};
use simulator::{apply, simulated};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, sleep, sleep_until};
use tokio_rustls::TlsAcceptor;

use crate::{Local, any_port, service};

const OK: &str = "HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nUP";
const FAILING: &str = "HTTP/1.1 503 Service Unavailable\r\ncontent-length: 6\r\n\r\nsecret";

/// Starts a server that sends `answer`, and then `again` without end. It closes no connection.
fn server(answer: impl Fn() -> &'static str + Send + 'static, again: &'static [u8]) -> SocketAddr {
    let listener = roster_world::listen(any_port()).expect("it listens");
    let address = listener.local_addr().expect("an address");
    tokio::spawn(async move {
        while let Ok((mut socket, _)) = listener.accept().await {
            let answer = answer();
            tokio::spawn(async move {
                let _ = socket.read(&mut [0; 1024]).await?;
                socket.write_all(answer.as_bytes()).await?;
                while !again.is_empty() {
                    socket.write_all(again).await?;
                }
                socket.read(&mut [0]).await
            });
        }
    });
    address
}

fn start(checks: impl IntoIterator<Item = Value>) -> Local {
    let local = Local::start();
    local
        .agent
        .set_services(vec![service(json!({"name": "pay", "check": Vec::from_iter(checks)}))]);
    local
}

#[apply(simulated)]
async fn an_http_check_passes_only_with_a_whole_and_expected_answer_and_delays_no_other() {
    let cases: [(_, &[u8], _, _); 10] = [
        (OK, b"", json!({}), "passing 200 OK"),
        (OK, b"", json!({"contains": "UP"}), "passing 200 OK"),
        (OK, b"", json!({"contains": "up"}), "critical 200 OK, but without \"up\""),
        (OK, b"", json!({"status": [204]}), "critical 200 OK"),
        (FAILING, b"", json!({}), "critical 503 Service Unavailable"),
        (FAILING, b"", json!({"status": [200, 503]}), "passing 503 Service Unavailable"),
        (
            "HTTP/1.1 302 Found\r\nlocation: /\r\n\r\n",
            b"",
            json!({}),
            "critical 302 Found; redirects are not followed",
        ),
        ("", b"", json!({}), "critical no answer within 2s"),
        (
            "HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\nUP",
            b"",
            json!({}),
            "critical no answer within 2s",
        ),
        (
            "HTTP/1.1 200 OK\r\n\r\n",
            &[b'x'; 65_536],
            json!({}),
            "critical 200 OK, but a body of more than 1 MiB",
        ),
    ];
    let addresses = cases.each_ref().map(|&(answer, again, ..)| server(move || answer, again));
    let local = start(cases.iter().zip(addresses).map(|((.., options, _), address)| {
        let mut check = options.clone();
        check["http"] = format!("http://{address}/health?key=secret").into();
        check
    }));
    // Each check begins within its jitter of 0.5 s, so one after another would take longer.
    sleep(Duration::from_millis(2_600)).await;
    for (((.., expected), address), number) in cases.iter().zip(addresses).zip(1..) {
        let check = local.check(&format!("service:pay:{number}")).await;
        assert_eq!(check.replace(&format!("GET {address}/health: "), ""), *expected);
    }
}

#[apply(simulated)]
async fn only_results_in_a_row_change_the_health() {
    let answer = Arc::new(Mutex::new(FAILING));
    let of_server = answer.clone();
    let address = server(move || *of_server.lock(), b"");
    let local = start([json!({
        "http": format!("http://{address}"), "interval": "1s", "jitter": "0s", "healthy_after": 2, "unhealthy_after": 3,
    })]);
    let (mut between_runs, mut seen) = (Instant::now() + Duration::from_millis(500), String::new());
    for result in "-+-++--+---+-++".chars() {
        *answer.lock() = if result == '+' { OK } else { FAILING };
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
        // The `sleep` has the pipes, so the check would not end while it runs.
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
    assert_eq!(local.first_result("service:pay:4").await, "critical sleep: no answer within 10ms");
}

#[tokio::test]
async fn https_needs_a_trusted_certificate_unless_the_check_says_otherwise() {
    let own = rcgen::generate_simple_self_signed(["localhost".to_owned()]).expect("a certificate");
    let key = own.signing_key.serialize_der().try_into().expect("a key");
    let config = ServerConfig::builder_with_provider(Arc::new(default_provider()));
    let config =
        config.with_safe_default_protocol_versions().expect("versions").with_no_client_auth();
    let config = config.with_single_cert(vec![own.cert.der().clone()], key).expect("they match");
    let (acceptor, listener) =
        (TlsAcceptor::from(Arc::new(config)), roster_world::listen(any_port()).expect("a port"));
    let url = format!("https://{}/", listener.local_addr().expect("an address"));
    tokio::spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            let Ok(mut stream) = acceptor.accept(socket).await else { continue };
            drop(stream.read(&mut [0; 1024]).await);
            drop(stream.write_all(OK.as_bytes()).await);
        }
    });
    let local = start(
        [true, false].map(|skips| json!({"http": url, "tls_skip_verify": skips, "timeout": "1h"})),
    );
    assert!(local.first_result("service:pay:1").await.starts_with("passing"));
    let untrusted = local.first_result("service:pay:2").await;
    assert!(untrusted.starts_with("critical") && untrusted.contains("certificate"), "{untrusted}");
}
