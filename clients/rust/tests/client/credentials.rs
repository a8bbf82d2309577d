//! The client reads the token file again when a node rejects the token, and the CA file when a node
//! is not trusted.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use rcgen::{CertificateParams, CertifiedKey, KeyPair, date_time_ymd, generate_simple_self_signed};
use roster_client::{Call, Client, Code, Error, Item, Options, Token, WatchRequest};
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::PrivatePkcs8KeyDer;
use rustls::{ServerConfig, ServerConnection, StreamOwned};
use serde_json::json;

use scripted_node::{Action, Scripted, Then, endpoints, fast_options, problem, stream, within};

const BEGIN: &str = r#"{"event":"initial-state-begin","revision":4}"#;
const END: &str = r#"{"event":"initial-state-end","revision":4,"began_after":0}"#;
const FORBIDDEN: &str = r#"{"event":"forbidden","revision":9}"#;

fn write(file: &Path, token: &str) {
    std::fs::write(file, format!("{token}\n")).expect("written");
}

fn client(node: &Scripted, file: &Path) -> Client {
    let options = Options { token: Some(Token::File(file.into())), ..fast_options() };
    Client::with(&format!("http://{}", node.address), options).expect("a client")
}

/// Returns the tokens of all requests to this path so far.
fn tokens(node: &Scripted, path: &str) -> Vec<String> {
    let token = |headers: &http::HeaderMap| {
        let header = headers["authorization"].to_str().expect("text");
        header.strip_prefix("Bearer ").expect("a token").to_owned()
    };
    node.received_with(path).iter().map(|received| token(&received.headers)).collect()
}

#[tokio::test]
async fn a_call_is_retried_once_if_the_file_has_another_token() {
    let rejected = || problem(401, "unauthenticated", "none");
    let node = Scripted::start([rejected(), Action::ApiResponse(200, json!({})), rejected()]).await;
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("token");
    write(&file, "rst_ci_1");
    let client = client(&node, &file);
    write(&file, "rst_ci_2");
    let call = || Call::post("/v1/sessions".into());
    client.send(call()).await.expect("the second token is valid");
    assert_eq!(tokens(&node, "/v1/sessions"), ["rst_ci_1", "rst_ci_2"]);

    let error = client.send(call()).await.expect_err("the file has no other token");
    assert_eq!(error.code(), Some(&Code::Unauthenticated));
    assert_eq!(tokens(&node, "/v1/sessions").len(), 3);
}

#[tokio::test]
async fn a_watch_that_lost_its_access_is_resumed_once_with_the_token_in_the_file() {
    let node = Scripted::start([
        stream(&[BEGIN, END, FORBIDDEN], Then::Close),
        // The response to `/v1/whoami`.
        Action::ApiResponse(200, json!({})),
        stream(&[FORBIDDEN], Then::Close),
    ])
    .await;
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("token");
    write(&file, "rst_ci_1");
    let mut watch = client(&node, &file).watch(WatchRequest::default());
    write(&file, "rst_ci_2");
    let end = async {
        let mut resumed = false;
        loop {
            match watch.next().await {
                Ok(item) => resumed |= matches!(item, Item::Resumed { from: Some(_), .. }),
                Err(error) => return (resumed, error),
            }
        }
    };
    let (resumed, error) = within("the end", end).await;
    assert!(resumed && error.is(Code::Forbidden), "{error}");
    assert_eq!(tokens(&node, "/v1/watch"), ["rst_ci_1", "rst_ci_2"]);
}

/// Creates a certificate for 127.0.0.1 that is its own CA.
fn certificate() -> CertifiedKey<KeyPair> {
    generate_simple_self_signed(["127.0.0.1".into()]).expect("a certificate")
}

/// Starts a node with TLS that responds to each call with an empty object. It serves one connection
/// at a time, and waits for `delay` before each handshake.
fn start_tls_node(certified: &CertifiedKey<KeyPair>, delay: Duration) -> SocketAddr {
    let CertifiedKey { cert, signing_key } = certified;
    let certificate = cert.der().clone();
    let key = PrivatePkcs8KeyDer::from(signing_key.serialize_der()).into();
    let config = ServerConfig::builder_with_provider(Arc::new(default_provider()))
        .with_safe_default_protocol_versions()
        .expect("versions")
        .with_no_client_auth()
        .with_single_cert(vec![certificate], key)
        .expect("the key of the certificate");
    let config = Arc::new(config);
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = listener.local_addr().expect("its address");
    #[expect(clippy::disallowed_methods, reason = "a real server, outside any simulation")]
    thread::spawn(move || {
        for connection in listener.incoming() {
            thread::sleep(delay);
            let tls = ServerConnection::new(config.clone()).expect("TLS");
            let mut connection = StreamOwned::new(tls, connection.expect("a connection"));
            // Clients that do not trust the node send no request.
            if let Ok(1..) = connection.read(&mut [0; 4096]) {
                let response =
                    b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\nconnection: close\r\n\r\n{}";
                connection.write_all(response).expect("sent");
            }
        }
    });
    address
}

#[tokio::test]
async fn a_call_is_retried_if_the_ca_file_has_the_ca_of_the_node_by_now() {
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("ca.crt");
    let node = certificate();
    let other_ca = certificate().cert.pem();
    std::fs::write(&file, &other_ca).expect("written");
    let options = Options { ca_file: Some(file.clone()), ..fast_options() };
    let address = start_tls_node(&node, Duration::ZERO);
    let client = Client::with(&format!("https://{address}"), options).expect("a client");
    let call = || Call::post("/v1/sessions".into());
    let error = client.send(call()).await.expect_err("the file has only another CA");
    assert!(matches!(error, Error::Untrusted { .. }), "{error}");

    std::fs::write(&file, other_ca + &node.cert.pem()).expect("written");
    client.clone().send(call()).await.expect("the file has both CAs");
    std::fs::remove_file(&file).expect("removed");
    client.send(call()).await.expect("clones share the new CAs");
}

#[tokio::test]
async fn a_certificate_outside_its_validity_period_points_to_the_clock() {
    for (year, expected) in [(2001, "expired at 2002-01-01"), (3001, "valid from 3001-01-01")] {
        let mut params = CertificateParams::new(["127.0.0.1".into()]).expect("a valid name");
        params.not_before = date_time_ymd(year, 1, 1);
        params.not_after = date_time_ymd(year + 1, 1, 1);
        let signing_key = KeyPair::generate().expect("a key");
        let cert = params.self_signed(&signing_key).expect("a certificate");
        let dir = tempfile::tempdir().expect("a directory");
        let file = dir.path().join("ca.crt");
        std::fs::write(&file, cert.pem()).expect("written");
        let address = start_tls_node(&CertifiedKey { cert, signing_key }, Duration::ZERO);
        let options = Options { ca_file: Some(file), ..fast_options() };
        let client = Client::with(&format!("https://{address}"), options).expect("a client");
        let error = client.send(Call::get("/v1/apps".into())).await.expect_err("it is not valid");
        let error = error.to_string();
        assert!(error.contains(expected) && error.contains("this host's clock says"), "{error}");
    }
}

#[tokio::test]
async fn a_retry_continues_a_handshake_that_takes_longer_than_an_attempt() {
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("ca.crt");
    let node = certificate();
    std::fs::write(&file, node.cert.pem()).expect("written");
    let address = start_tls_node(&node, Duration::from_secs(2));
    let retry_timeout = Duration::from_secs(15);
    let options = Options { ca_file: Some(file), retry_timeout, ..Options::default() };
    let client = Client::with(&format!("https://{address}"), options).expect("a client");
    client.send(Call::get("/v1/apps".into())).await.expect("a response");
}

#[test]
fn a_token_is_not_shown_in_errors_or_debug_output() {
    let token = Token::Text("rst_ci_secret and more".into());
    assert!(!format!("{token:?}").contains("secret"));
    let options = Options { token: Some(token), ..fast_options() };
    let Err(Error::Invalid(why)) = Client::with("127.0.0.1:1", options) else {
        panic!("not a single word")
    };
    assert!(why.contains("single word") && !why.contains("secret"), "{why}");
}

#[tokio::test]
async fn an_endpoint_without_a_scheme_means_tls_with_a_token_or_a_ca_file() {
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("ca.crt");
    let node = certificate();
    std::fs::write(&file, node.cert.pem()).expect("written");
    let options = Options { ca_file: Some(file), ..fast_options() };
    let client = Client::with(&start_tls_node(&node, Duration::ZERO).to_string(), options)
        .expect("a client");
    client.send(Call::post("/v1/sessions".into())).await.expect("it uses TLS");

    let plain = Scripted::start([Action::ApiResponse(200, json!({}))]).await;
    let options = Options { token: Some(Token::Text("rst_ci_1".into())), ..fast_options() };
    assert_eq!(options.with_schemes("unix:///admin.sock"), "unix:///admin.sock");
    // A client with a token uses TLS. Skip the request on a machine without system CA certificates,
    // where such a client cannot be created.
    if let Ok(client) = Client::with(&endpoints(&[&plain]), options) {
        client.send(Call::get("/v1/apps".into())).await.expect_err("the node has no TLS");
    }
    assert!(plain.received().is_empty(), "the token was sent in the clear");
}

#[test]
fn a_token_in_place_of_a_path_is_not_shown() {
    let token = Token::File("rst_ci_secret".into());
    let output = format!("{token:?}: {}", token.header().expect_err("no such file"));
    assert!(output.contains("needs a path") && !output.contains("secret"), "{output}");
}
