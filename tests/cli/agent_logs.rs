//! The logs of `roster agent`, `roster run` and the agent of `roster dev`.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use rustix::process::Signal;
use serde_json::Value;

use crate::run::{Cluster, LIMIT, Running, ended, roster, within};

/// An endpoint at which no node listens.
const NO_NODE: &str = "127.0.0.1:1";

/// DNS record types.
const A: u8 = 1;
const AAAA: u8 = 28;
const SRV: u8 = 33;

fn parse(line: &str) -> Value {
    serde_json::from_str(line).unwrap_or_else(|error| panic!("{line:?} is not JSON: {error}"))
}

#[tokio::test]
async fn json_logs_go_to_standard_error_with_values_as_fields() {
    let mut command = roster(&["run", "pay", "--hostname=h", "--", "echo", "ran"], NO_NODE);
    let output = command.env("ROSTER_LOG_FORMAT", "json").output();
    let output = within("its exit", output).await.expect("it runs");
    assert_eq!(output.stdout, b"ran\n");
    let lines = Vec::from_iter(String::from_utf8_lossy(&output.stderr).lines().map(parse));
    let started = lines.iter().find(|line| line["message"] == "agent started").expect("logged");
    assert_eq!(started["level"], "INFO");
    assert_eq!(started["host"], "h");
}

#[tokio::test]
async fn fatal_errors_are_json_too_and_cannot_be_filtered_out() {
    for (command, rest, code, message) in [
        ("agent", "--file=/absent", 2, "/absent"),
        ("agent", "--no-listen --ca-file=/absent", 2, "/absent"),
        ("run", "pay -- /absent", 127, "/absent"),
        ("serve", "--node-id=1", 2, "--data-dir"),
    ] {
        let line = format!("{command} --log=off --log-format=json {rest}");
        let end = ended(&Vec::from_iter(line.split(' ')), NO_NODE).await;
        assert_eq!(end.code, Some(code), "{end:?}");
        let error = parse(&end.error);
        assert_eq!(error["level"], "ERROR", "{end:?}");
        assert!(error["message"].as_str().is_some_and(|it| it.contains(message)), "{end:?}");
    }
}

#[tokio::test]
async fn empty_variables_select_the_default_level_and_format() {
    let mut command = roster(&["run", "pay", "--", "true"], NO_NODE);
    let output = command.env("ROSTER_LOG", "").env("ROSTER_LOG_FORMAT", "").output();
    let output = within("its exit", output).await.expect("it runs");
    let log = String::from_utf8_lossy(&output.stderr);
    assert!(log.contains("INFO agent started"), "{log}");
}

#[tokio::test]
async fn the_log_flags_are_not_passed_to_the_command() {
    let script = "echo ${ROSTER_LOG-unset} ${ROSTER_LOG_FORMAT-unset}";
    let arguments = ["run", "pay", "--log=off", "--log-format=json", "--", "sh", "-c", script];
    let end = ended(&arguments, NO_NODE).await;
    assert_eq!(end.out, "unset unset\n", "{end:?}");
    assert_eq!(end.error, "");
}

#[tokio::test]
async fn an_invalid_filter_is_a_usage_error_and_starts_nothing() {
    for line in [
        "agent --no-listen --log=degub",
        "agent --no-listen --log=roster=loud",
        "run pay --log=roster=loud -- echo ran",
        "dev --api-port=0 --log=degub",
    ] {
        let end = ended(&Vec::from_iter(line.split(' ')), NO_NODE).await;
        assert_eq!(end.code, Some(2), "{end:?}");
        assert!(
            end.error.contains("--log") && end.error.contains("is not a log filter"),
            "{end:?}"
        );
        assert!(end.out.is_empty(), "{end:?}");
    }
}

#[tokio::test]
async fn control_characters_are_escaped() {
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("a\nforged\u{1b}[2K.json");
    std::fs::write(&file, r#"{"datacenter": "dc1"}"#).expect("it is written");
    let arguments = ["agent", "--no-listen", "--file", file.to_str().expect("UTF-8")];
    let mut agent = Running::start(&arguments, NO_NODE);
    let line = agent.error_with("has no effect").await;
    assert!(line.contains(r"a\nforged\u{1b}[2K.json"), "{line:?}");
    assert!(!line.contains(char::is_control), "{line:?}");
}

fn send_query(address: &str, name: &str, record_type: u8) {
    let mut packet = vec![0, 1, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in name.split('.') {
        packet.push(label.len() as u8);
        packet.extend(label.bytes());
    }
    packet.extend([0, 0, record_type, 0, 1]);
    let socket = UdpSocket::bind("127.0.0.1:0").expect("a socket");
    socket.send_to(&packet, address).expect("it is sent");
}

/// Repeats a DNS query until the agent's log line for it contains `expected`, and returns that
/// line. The first queries may arrive before the services are registered.
async fn query_until(
    agent: &mut Running,
    address: &str,
    name: &str,
    record_type: u8,
    expected: &str,
) -> Value {
    let logged = async {
        loop {
            send_query(address, name, record_type);
            let line = agent.error_with("DNS query").await;
            if line.contains(expected) {
                return parse(&line);
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    within(expected, logged).await
}

#[tokio::test]
async fn the_log_filter_of_roster_dev_applies_to_its_agent() {
    let arguments = ["dev", "--nodes=1", "--api-port=0", "--log=error,roster_agent::dns=debug"];
    let mut dev = Running::start(&arguments, "");
    let ports = dev.line_with("DNS on").await;
    let address = ports.split([' ', ',']).find(|word| word.contains(':')).expect("an address");
    send_query(address, "pay.service.consul", A);
    let line = dev.error_with("DNS query").await;
    assert!(line.contains("outside the zone"), "{line}");
    assert_eq!(dev.signal(Signal::INT).await, Some(0));
}

#[tokio::test]
async fn the_debug_log_explains_why_a_service_is_missing_from_dns() {
    let cluster = Cluster::start(1).await;
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("agent.toml");
    let services = "service = [
        { name = 'pay', port = 80, check = [{ tcp = '127.0.0.1:1', interval = '100ms' }] },
        { name = 'web', port = 80 },
        { name = 'webmail', id = 'ipv4' },
        { name = 'webmail', id = 'ipv6', ip = '::1', port = 80 },
        { name = 'webmail', id = 'named', ip = 'localhost', port = 80 },
    ]";
    std::fs::write(&file, services).expect("it is written");
    let options = "agent --no-listen --ip=10.0.0.1 --log=roster=debug --log-format=json \
                   --dns=127.0.0.1:0 --dns-app=pay* --dns-app=web* --file";
    let mut arguments = Vec::from_iter(options.split(' '));
    arguments.push(file.to_str().expect("UTF-8"));
    let mut agent = Running::start(&arguments, &cluster.endpoints());
    let serving = parse(&agent.error_with("serving DNS").await);
    let address = serving["address"].as_str().expect("an address");

    for (name, record_type, rcode, reason) in [
        ("pay.service.roster", A, "NXDOMAIN", "no instance is up: 1 starting"),
        ("web.service.roster", AAAA, "NOERROR", "no address of type AAAA"),
        ("blue.web.service.roster", A, "NXDOMAIN", "has the tag blue"),
        ("payroll.service.roster", A, "NXDOMAIN", "unknown app"),
        ("cart.service.roster", A, "NXDOMAIN", "not allowed by --dns-app"),
        ("web.service.mars.roster", A, "NXDOMAIN", "unknown datacenter"),
        ("web.service.consul", A, "REFUSED", "outside the zone roster"),
    ] {
        let line = query_until(&mut agent, address, name, record_type, reason).await;
        assert!(line["reason"].as_str().is_some_and(|it| it.contains(reason)), "{line}");
        assert_eq!(line["rcode"], rcode, "{line}");
        assert_eq!(line["name"], format!("{name}."), "{line}");
    }
    for (record_type, omitted) in [
        (A, "1 with a host name instead of an IP address, 1 with an IPv6 address"),
        (SRV, "1 without a port"),
    ] {
        let name = "webmail.service.roster";
        let line = query_until(&mut agent, address, name, record_type, "3 up").await;
        assert_eq!(line["omitted"], omitted, "{line}");
    }
    assert_eq!(agent.signal(Signal::TERM).await, Some(0));
    cluster.stop().await;
}

/// Starts an agent that serves Consul's API on `ip` and logs its errors. Returns it with its port.
async fn consul_agent(ip: &str) -> (Running, u16) {
    let line = format!("agent --listen={ip}:0 --ip=10.0.0.1 --log=roster=debug --log-format=json");
    let mut agent = Running::start(&Vec::from_iter(line.split(' ')), NO_NODE);
    let serving = parse(&agent.error_with("serving Consul").await);
    let address: SocketAddr = serving["address"].as_str().expect("text").parse().expect("valid");
    (agent, address.port())
}

/// Sends a PUT request with this `Host` header, and returns the response.
fn put(port: u16, host: &str, target: &str, body: &str) -> String {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).expect("it connects");
    stream.set_read_timeout(Some(Duration::from_secs(30))).expect("a timeout");
    let headers = format!("host: {host}\r\nconnection: close\r\ncontent-length: {}", body.len());
    let request = format!("PUT {target} HTTP/1.1\r\n{headers}\r\n\r\n{body}");
    stream.write_all(request.as_bytes()).expect("it is sent");
    let mut response = String::new();
    stream.read_to_string(&mut response).expect("a response");
    response
}

#[tokio::test]
async fn values_from_an_invalid_registration_are_not_logged() {
    let (mut agent, port) = consul_agent("127.0.0.1").await;
    let body = r#"{"Name": "pay", "Check": {"Header": {"Authorization": "Bearer hunter2"}}}"#;
    let response = put(port, "localhost", "/v1/agent/service/register", body);
    assert!(response.starts_with("HTTP/1.1 400"), "{response}");
    let mut lines = Vec::new();
    while !lines.iter().any(|line: &Value| line["message"] == "Consul request failed") {
        let line = agent.error_with("").await;
        assert!(!line.contains("hunter2"), "{line}");
        lines.push(parse(&line));
    }
    assert!(lines.iter().any(|line| line["field"] == "Header"), "{lines:?}");
}

#[tokio::test]
async fn error_responses_on_the_consul_port_are_logged_without_the_query() {
    for (ip, host, path, status) in [
        ("127.0.0.1", "example.com", "/v1/agent/service/register", 403),
        ("127.0.0.1", "localhost", "/v1/kv/key", 500),
        ("0.0.0.0", "localhost", "/v1/catalog/register", 403),
    ] {
        let (mut agent, port) = consul_agent(ip).await;
        put(port, host, &format!("{path}?token=hunter2"), "");
        let line = agent.error_with("Consul request failed").await;
        assert!(!line.contains("hunter2"), "{line}");
        let line = parse(&line);
        assert_eq!(line["method"], "PUT", "{line}");
        assert_eq!(line["path"], path, "{line}");
        assert_eq!(line["status"], status, "{line}");
        assert_eq!(line["client"], "127.0.0.1", "{line}");
    }
}

/// Sends an HTTP request to a local port, and returns the whole response.
fn get(address: &str, path: &str) -> String {
    let mut socket = TcpStream::connect(address).expect("it listens");
    socket.set_read_timeout(Some(LIMIT)).expect("a timeout");
    socket.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes()).expect("it is sent");
    let mut response = String::new();
    socket.read_to_string(&mut response).expect("a response");
    response
}

/// Starts an agent, and makes it log while nobody reads, until it has to drop lines.
async fn agent_with_a_full_log() -> Running {
    let arguments = ["agent", "--listen=127.0.0.1:0", "--log=debug", "--log-format=json"];
    let mut agent = Running::start(&arguments, NO_NODE);
    let serving = parse(&agent.error_with("serving Consul's agent API").await);
    let address = serving["address"].as_str().expect("an address");
    let unknown = format!("/{}", "x".repeat(256));
    loop {
        for _ in 0..100 {
            get(address, &unknown);
        }
        let metrics = get(address, "/metrics");
        let mut lines = metrics.lines();
        let dropped = lines.find_map(|it| it.strip_prefix("roster_agent_log_lines_dropped_total "));
        if dropped.expect("a metric") != "0" {
            return agent;
        }
    }
}

#[tokio::test]
async fn an_agent_responds_while_nobody_reads_its_log_and_later_reports_the_dropped_lines() {
    let mut agent = agent_with_a_full_log().await;
    let report = parse(&agent.error_with("dropped log lines").await);
    assert!(report["lines"].as_u64() > Some(0), "{report}");
}

#[tokio::test]
async fn an_agent_exits_while_nobody_reads_its_log() {
    let agent = agent_with_a_full_log().await;
    assert_eq!(agent.signal(Signal::TERM).await, Some(0));
}

#[tokio::test]
async fn a_full_standard_error_keeps_no_command_from_running_or_exiting() {
    let (_unread, full) = UnixStream::pair().expect("a socket, like that of the journal");
    full.set_nonblocking(true).expect("it is set");
    while (&full).write(&[0; 1_024]).is_ok() {}
    full.set_nonblocking(false).expect("it is set");
    let exit_code = async |arguments: &[&str]| {
        let mut command = roster(arguments, NO_NODE);
        command.stderr(OwnedFd::from(full.try_clone().expect("a copy")));
        let mut process = command.spawn().expect("it starts");
        within("its exit", process.wait()).await.expect("a status").code()
    };
    let codes = tokio::join!(
        exit_code(&["run", "pay", "--", "sh", "-c", "exit 7"]),
        exit_code(&["serve", "--node-id=1"]),
    );
    assert_eq!(codes, (Some(7), Some(2)));
}
