//! Runs tests in the [`simulator`], with the same code for nodes and clients as in production.
//!
//! Node `n` runs on host `n`. The test itself runs on the host [`CLIENTS`]. Each node stores its
//! Raft log and event history on a simulated, in-memory [`Disk`]. The node's identity and snapshots
//! are stored in real files.

mod connections;
mod disk;

use std::collections::BTreeSet;
use std::fmt;
use std::fs;
use std::io::{self, Write};
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::sync::{Arc, Once};
use std::time::Duration;

use clap::Parser;
use parking_lot::Mutex;
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair, PKCS_ED25519};
use roster_probes::observe;
use roster_probes::simulation::{Mark, Probe, Stall, install, marks};
use roster_server::config::Settings;
use roster_server::node::start::{self, Ended};
use roster_server::node::start_error::StartError;
use roster_server::runtime::{RuntimeHandles, ThreadCounts};
use simulator::Exit;
use simulator::network::{self, Impaired, Impairment};
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;
use tracing::level_filters::LevelFilter;
use tracing_subscriber::fmt::format;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

pub(crate) use connections::Connections;
pub use disk::{Disk, voting_disks};
pub use simulator::network::HeldRequest;

use crate::cluster::LOG_FILTER;

/// The id of the simulated host on which the test's clients run. Pass it in place of a node id to
/// refer to the clients.
pub const CLIENTS: u64 = simulator::MAIN_HOST;

const TLS_PORT: u16 = 7443;

/// An event reported to the fuzzer when a node exits because it cannot repair its damaged disk.
pub(crate) struct Unfit;

/// An event reported to the fuzzer when a node exits because its binary is too old.
pub(crate) struct TooOld;

/// Sets up logging in the format of `--log-format json`. Timestamps use the true simulated time,
/// regardless of a node's clock offset.
fn start_logging() {
    let time: fn(&mut format::Writer<'_>) -> fmt::Result = |line| {
        let now = simulator::is_running().then(simulator::clocks::true_time);
        now.map_or(Ok(()), |now| write!(line, "{}", humantime::format_rfc3339_millis(now)))
    };
    let lines = tracing_subscriber::fmt().with_max_level(LevelFilter::TRACE).with_target(false);
    let lines = lines.json().flatten_event(true).with_span_list(false).with_timer(time);
    // To investigate a failure, replay it with a more verbose filter. Logging does not affect the
    // run.
    let filter = std::env::var("ROSTER_LOG").unwrap_or_default();
    let filter = roster_server::logging::filter(&format!("{LOG_FILTER},{filter}"));
    lines.with_writer(|| ProcessOutput).finish().with(filter.expect("a filter")).init();
}

/// A log writer that appends each line to the captured output of the current simulated process.
/// Each write must be a whole line.
struct ProcessOutput;

impl Write for ProcessOutput {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if simulator::is_running() {
            simulator::log(String::from_utf8_lossy(line).trim_end());
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Returns the addresses of a node's API and of its peer port.
pub(crate) fn addresses(id: u64) -> [SocketAddr; 2] {
    [7400, 7500].map(|port| network::address(id, port))
}

/// Returns a directory for `--certs`. It contains one certificate shared by all nodes, which is
/// valid regardless of their clock offsets.
pub fn certificates() -> String {
    let dir = simulator::dir().join("certs");
    if !dir.exists() {
        let new_key = || KeyPair::generate_for(&PKCS_ED25519).expect("a key");
        let ca_key = new_key();
        let key = new_key();
        let mut ca = CertificateParams::default();
        ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let ca_pem = ca.self_signed(&ca_key).expect("it is signed").pem();
        let node = CertificateParams::new(["node.roster".to_owned()]).expect("a name");
        let pem = node.signed_by(&key, &Issuer::new(ca, ca_key)).expect("it is signed").pem();
        fs::create_dir(&dir).expect("a directory");
        for (name, contents) in
            [("ca.crt", ca_pem), ("tls.crt", pem), ("tls.key", key.serialize_pem())]
        {
            fs::write(dir.join(name), contents).expect("it is written");
            fs::set_permissions(dir.join(name), PermissionsExt::from_mode(0o600)).expect("its own");
        }
    }
    dir.display().to_string()
}

/// The main function of a simulated node. It runs `roster serve` on a single tokio runtime, whereas
/// a real node uses three.
pub(crate) async fn serve(arguments: Vec<String>, disk: Disk, stop: CancellationToken) -> Exit {
    #[derive(Parser)]
    #[command(no_binary_name = true)]
    struct Serve {
        #[command(flatten)]
        settings: Settings,
    }
    static LOGGING: Once = Once::new();
    LOGGING.call_once(start_logging);
    let mut serve = Serve::try_parse_from(arguments).expect("valid arguments");
    let mut config = serve.settings.resolve().expect("valid settings");
    // Nothing may depend on the machine that runs the test.
    config.threads = ThreadCounts { core: 1, clients: 1, background: 1 };
    config.connections_max = 50_000;
    // Unix sockets cannot be simulated. Use a path that cannot be created, so that the node runs
    // without an admin socket.
    config.admin_socket = config.data_dir.join("identity.json/admin.sock");
    // Simulated test clients do not use TLS. If the node requires TLS, serve plain HTTP on its
    // usual port and move TLS to another port.
    if serve.settings.certs.is_some() && serve.settings.allow_unauthenticated != Some(true) {
        config.listen_plain = Some(config.listen);
        config.listen.set_port(TLS_PORT);
    }
    observe!(disk.clone());
    let runtimes = RuntimeHandles { clients: Handle::current(), background: Handle::current() };
    match start::run(config, Arc::new(disk), runtimes, stop).await {
        Ok(Ended::Stopped) => Exit::Code(0),
        Ok(Ended::ToReturnAsNewDisk) => Exit::Restart,
        Err(e) => {
            simulator::log(format!("error: {e}"));
            match e {
                StartError::Unfit(_) => observe!(Unfit),
                StartError::OtherVersion(_) => observe!(TooOld),
                _ => {}
            }
            Exit::Code(if e.outlasts_restart() { 2 } else { 1 })
        }
    }
}

/// Pauses any task on `node` for the duration `span` each time the task reaches a given point in
/// the code. The point is marked by a `may_stall!` macro call with the given `label`. A scenario
/// can call this function only once.
pub fn stall_at(node: u64, label: &str, span: Duration) {
    let place = marks().find(|it| it.text == label).expect("a may_stall! has this label");
    install(StallProbe { node, place, span });
}

/// Overrides a limit on all nodes with the value `to`. The limit must be wrapped in the `limit!`
/// macro, and the source text of the macro's argument must end with `name`. A scenario can call
/// either this function or [`stall_at`], but not both.
pub fn shrink(name: &'static str, to: u8) {
    install(Shrunk(name, to));
}

struct Shrunk(&'static str, u8);

impl Probe for Shrunk {
    fn limit(&self, expression: &'static str) -> Option<u8> {
        expression.ends_with(self.0).then_some(self.1)
    }
}

struct StallProbe {
    node: u64,
    place: Mark,
    span: Duration,
}

impl Probe for StallProbe {
    fn stall(&self, place: Mark) -> Option<Stall> {
        let is_meant = place == self.place && simulator::host() == self.node;
        is_meant.then(|| Box::pin(tokio::time::sleep(self.span)) as Stall)
    }
}

/// The set of hosts that simulate running the next release of Roster. These hosts run the same
/// code, but their cluster version is higher by one. Add or remove a host only while its node is
/// stopped.
#[derive(Clone, Default)]
pub struct NextRelease(Arc<Mutex<BTreeSet<u64>>>);

impl NextRelease {
    /// Installs the next release on `hosts`. A scenario can call either this function or
    /// [`stall_at`], but not both.
    pub fn on(hosts: impl IntoIterator<Item = u64>) -> Self {
        let release = Self(Arc::new(Mutex::new(hosts.into_iter().collect())));
        install(release.clone());
        release
    }

    pub fn set(&self, host: u64, is_installed: bool) {
        let mut hosts = self.0.lock();
        hosts.retain(|other| *other != host);
        hosts.extend(is_installed.then_some(host));
    }
}

impl Probe for NextRelease {
    fn versions_ahead(&self) -> u32 {
        self.0.lock().contains(&simulator::host()).into()
    }
}

/// The network of a simulated cluster. Dropping it ends its faults.
pub struct Network {
    _distance: Impaired,
    partition: Mutex<Option<Impaired>>,
}

impl Network {
    /// Creates a network that adds the given latency to each round trip between nodes.
    pub(crate) fn new(round_trip: Duration) -> Self {
        let is_between_nodes = |from, to| from != CLIENTS && to != CLIENTS;
        let distance = network::impair(Impairment::Delay(round_trip / 2), is_between_nodes);
        Self { _distance: distance, partition: Mutex::default() }
    }

    /// Cuts these pairs of nodes off from each other, and connects all others. Data that is sent
    /// over a cut connection arrives after the connection is restored.
    pub fn cut(&self, pairs: impl IntoIterator<Item = (u64, u64)>) {
        let pairs: Vec<_> = pairs.into_iter().collect();
        let is_cut = move |a, b| pairs.contains(&(a, b)) || pairs.contains(&(b, a));
        *self.partition.lock() = Some(network::impair(Impairment::Cut, is_cut));
    }

    /// Resets the connections between two nodes (TCP RST), and drops the data in flight.
    pub fn reset(&self, a: u64, b: u64) {
        network::reset(a, b);
    }

    /// Holds back the next request from `caller` to `node` that contains `pattern`.
    pub fn hold_request(&self, caller: u64, node: u64, pattern: &str) -> HeldRequest {
        network::hold_request(caller, node, pattern)
    }
}
