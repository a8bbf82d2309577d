//! `roster-bench fleet`: runs a company's fleet with TLS, tokens and default settings, through a
//! rollout and through outages.
//!
//! A few hosts run `roster agent`. The agents of all others run in this process. All share one
//! token, which brings the fleet closest to a token's quotas.

mod delay;
mod hosts;
mod layout;
mod nodes;
mod scraper;

use std::io::stderr;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use futures::future::{join_all, try_join_all};
use futures::{StreamExt, TryStreamExt, stream};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::time::{sleep, timeout};
use tracing_subscriber::filter::LevelFilter;

use self::delay::Delay;
use self::hosts::Host;
use self::layout::{Layout, PROBE};
use self::nodes::Nodes;
use self::scraper::Scraper;
use crate::load::percentile;
use crate::print_line;
use crate::servers::binary;

/// Timeout for anything that the run waits for.
const WAIT_MAX: Duration = Duration::from_mins(2);

/// Interval at which the callers that have not seen a change yet are asked again.
const POLL_EVERY: Duration = Duration::from_millis(10);

/// Number of hosts from which their agents compete with the nodes for this machine's cores. The nodes
/// then run with a low priority.
const MANY_HOSTS: usize = 100;

/// Number of hosts that are installed at the same time.
const INSTALLED_AT_ONCE: usize = 16;

/// Number of apps that are rolled out at the same time, each one instance after the other.
const ROLLED_OUT_AT_ONCE: usize = 10;

/// The pause after each host, while the run checks that callers get addresses.
const LOOKUP_PAUSE: Duration = Duration::from_millis(25);

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Measure this `roster` binary [default: the one next to `roster-bench`]
    #[arg(long, value_name = "FILE")]
    binary: Option<PathBuf>,
    #[command(flatten)]
    layout: Layout,
    /// Number of apps that are rolled out
    #[arg(long, default_value_t = 20, value_name = "COUNT")]
    rollouts: usize,
    /// How long the fleet is left alone after each step. Evictions need more than a TTL of 15 s, and
    /// agents return to their nodes within a minute
    #[arg(long, default_value = "70s", value_name = "DURATION")]
    pause: humantime::Duration,
    /// Log of the agents in this process, on standard error, such as warn
    #[arg(long, default_value = "off", value_name = "LEVEL")]
    log: LevelFilter,
}

/// Runs the fleet, and prints what each step has shown.
///
/// # Errors
/// Fails if an instance was evicted, a caller got no address, or a drain was incomplete.
pub async fn run(options: &Options) -> Result<(), String> {
    let layout = &options.layout;
    layout.check()?;
    let files = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: files, maximum: files })
        .map_err(|e| format!("cannot raise the limit on open files: {e}"))?;
    tracing_subscriber::fmt().with_max_level(options.log).with_writer(stderr).init();
    print_line(&layout.to_string());
    let nodes =
        Nodes::start(binary(options.binary.as_deref())?, layout.hosts >= MANY_HOSTS).await?;
    let mut fleet = Fleet {
        layout,
        pause: *options.pause,
        hosts: Vec::new(),
        scrapers: Vec::new(),
        nodes,
        delay: Delay::measure(),
        idle_cores: 0.0,
        probes: 0,
        failures: Vec::new(),
    };
    fleet.install().await?;
    fleet.fail_checks().await?;
    fleet.roll_out(options.rollouts).await?;
    fleet.kill_leader().await?;
    fleet.restart_nodes().await?;
    fleet.start_cold().await?;
    fleet.fail_checks().await?;
    print_line(&fleet.describe_agents());
    print_line(&fleet.nodes.describe_limits());
    fleet.stop_agents().await;
    if fleet.failures.is_empty() { Ok(()) } else { Err(fleet.failures.join("; ")) }
}

/// The fields are dropped in this order, so the nodes remove the directory last.
struct Fleet<'a> {
    layout: &'a Layout,
    pause: Duration,
    scrapers: Vec<Scraper>,
    hosts: Vec<Host>,
    nodes: Nodes,
    delay: Delay,
    /// The cores that the nodes used in the pause after the last step.
    idle_cores: f64,
    /// The number of changes to the app [`PROBE`] so far.
    probes: u32,
    failures: Vec<String>,
}

impl Fleet<'_> {
    async fn install(&mut self) -> Result<(), String> {
        let began = Instant::now();
        let hosts = (0..self.layout.hosts).map(|it| Host::install(self.layout, it, &self.nodes));
        self.hosts = stream::iter(hosts).buffered(INSTALLED_AT_ONCE).try_collect().await?;
        self.nodes.until_up(self.layout.instances, WAIT_MAX).await;
        for (number, host) in self.hosts.iter().enumerate() {
            join_all(self.layout.followed_by(number).map(|app| host.resolve(app))).await;
        }
        let scraped = self.hosts.iter().take(self.layout.scrapers).filter_map(Host::consul);
        self.scrapers = scraped.map(|port| Scraper::start(port, self.layout.apps)).collect();
        let last = self.layout.apps - 1;
        until_all(&self.scrapers, async |scraper| !scraper.targets(last).is_empty()).await?;
        self.until_current().await?;
        self.finish("Installation", format!("{:.1?}", began.elapsed())).await
    }

    /// Fails one check on each host with a real agent, and measures when the last caller knows.
    async fn fail_checks(&mut self) -> Result<(), String> {
        let mut delays = Vec::new();
        for (number, host) in self.hosts.iter().enumerate().take(self.layout.processes) {
            let Some(app) = self.layout.apps_on(number).last() else { continue };
            for is_passing in [false, true] {
                let began = Instant::now();
                host.set_check(app, is_passing).await?;
                self.until_callers_know(app, Layout::address(number), is_passing).await?;
                delays.extend((!is_passing).then(|| began.elapsed()));
            }
        }
        let summary = summarize(delays);
        print_line(&format!("\nFailed checks, until the last caller knows: {summary}"));
        Ok(())
    }

    async fn until_callers_know(
        &self,
        app: usize,
        ip: Ipv4Addr,
        is_up: bool,
    ) -> Result<(), String> {
        let name = Layout::app(app);
        let knows = |ips: &[Ipv4Addr]| !ips.is_empty() && ips.contains(&ip) == is_up;
        let followers = self.layout.followers_of(app).map(|number| &self.hosts[number]);
        until_all(followers, async |host| knows(&host.resolve(name.clone()).await)).await?;
        until_all(&self.scrapers, async |scraper| knows(&scraper.targets(app))).await
    }

    async fn roll_out(&mut self, count: usize) -> Result<(), String> {
        let (began, cpu) = (Instant::now(), self.nodes.cpu_seconds());
        let roll_out_app = async |app| {
            let mut drains = Vec::new();
            for host in self.layout.hosts_of(app) {
                drains.push(self.hosts[host].replace(app).await?);
            }
            Ok::<_, String>(drains)
        };
        let is_embedded =
            |app: &usize| self.layout.hosts_of(*app).all(|it| it >= self.layout.processes);
        let apps = stream::iter((0..self.layout.apps).filter(is_embedded).take(count));
        let drains =
            apps.map(roll_out_app).buffer_unordered(ROLLED_OUT_AT_ONCE).try_concat().await?;
        let idle = self.idle_cores * began.elapsed().as_secs_f64();
        let per_instance =
            (self.nodes.cpu_seconds() - cpu - idle) * 1e3 / drains.len().max(1) as f64;
        let result = format!(
            "{} instances in {:.1?}, with {per_instance:.1} ms of the nodes' CPU time each beyond \
             their idle time; drains: {}",
            drains.len(),
            began.elapsed(),
            summarize(drains)
        );
        self.finish("Rollout", result).await
    }

    async fn kill_leader(&mut self) -> Result<(), String> {
        let leader = self.nodes.kill_leader().await;
        let began = Instant::now();
        self.recover("Killed leader", began).await?;
        self.nodes.start_node(leader).await;
        Ok(())
    }

    async fn restart_nodes(&mut self) -> Result<(), String> {
        let began = Instant::now();
        self.nodes.restart_in_turn().await;
        self.recover("Rolling restart", began).await
    }

    /// Stops everything. Then starts the agents, which takes this machine much longer than it takes a
    /// fleet, and last the nodes. So all agents connect at once.
    async fn start_cold(&mut self) -> Result<(), String> {
        self.nodes.kill_all();
        self.stop_agents().await;
        try_join_all(self.hosts.iter_mut().map(Host::start)).await?;
        let began = Instant::now();
        self.nodes.start_all();
        self.recover("Cold start", began).await
    }

    /// Waits until the fleet has recovered from a step that `began` at that time.
    async fn recover(&mut self, step: &str, began: Instant) -> Result<(), String> {
        self.nodes.until_watched_by(self.layout.hosts, WAIT_MAX).await;
        let result = format!("all agents watch again after {:.1?}", began.elapsed());
        self.finish(step, result).await?;
        self.nodes.until_up(self.layout.instances, WAIT_MAX).await;
        self.until_current().await
    }

    fn describe_agents(&self) -> String {
        let (scraped, others) = self.hosts.split_at(self.layout.scrapers);
        let [scraped, others] = [scraped, others]
            .map(|hosts| hosts.iter().filter_map(Host::memory).max().unwrap_or(0) >> 20);
        format!("\nMost memory of an agent: {others} MiB, or {scraped} MiB if it follows all apps")
    }

    async fn stop_agents(&mut self) {
        join_all(self.hosts.iter_mut().map(Host::stop)).await;
    }

    /// Changes an app that all agents follow, and waits until all of them serve the change. Then waits
    /// for them to write their caches, which takes this machine seconds.
    async fn until_current(&mut self) -> Result<(), String> {
        self.probes += 1;
        let ip = Ipv4Addr::from_bits(Ipv4Addr::new(127, 2, 0, 0).to_bits() + self.probes);
        self.nodes.put_instance(PROBE, ip, WAIT_MAX).await;
        until_all(&self.hosts, async |host| host.resolve(PROBE.into()).await == [ip]).await?;
        sleep(self.pause / 10).await;
        Ok(())
    }

    /// Leaves the fleet alone after a step, except for its callers. Then prints the step's result
    /// and the state of the nodes.
    async fn finish(&mut self, step: &str, result: String) -> Result<(), String> {
        let cpu = self.nodes.cpu_seconds();
        let (lookups, empty) = self.look_up_for(self.pause).await;
        let cores = (self.nodes.cpu_seconds() - cpu) / self.pause.as_secs_f64();
        self.idle_cores = cores;
        let evictions = self.nodes.count_new_evictions().await?;
        print_line(&format!("\n{step}: {result}"));
        print_line(&format!(
            "  {evictions} evictions; {empty} of {lookups} lookups had no address"
        ));
        print_line(&format!("  the nodes then used {cores:.2} cores in total"));
        let delay = self.delay.take_longest();
        print_line(&format!("  the agents in this process waited up to {delay:.1?} for a core"));
        print_line(&self.nodes.describe().await?);
        if evictions + empty > 0 {
            self.failures.push(format!("{step}: {evictions} evictions, {empty} empty lookups"));
        }
        Ok(())
    }

    /// Resolves the followed apps of one host after the other. Returns the number of lookups, and of
    /// those that gave no address.
    async fn look_up_for(&self, span: Duration) -> (usize, usize) {
        let began = Instant::now();
        let (mut lookups, mut empty) = (0, 0);
        for (number, host) in self.hosts.iter().enumerate().cycle() {
            for app in self.layout.followed_by(number) {
                lookups += 1;
                empty += usize::from(host.resolve(app).await.is_empty());
            }
            sleep(LOOKUP_PAUSE).await;
            if began.elapsed() >= span {
                break;
            }
        }
        (lookups, empty)
    }
}

/// Waits until `knows` has been true for each of the `callers`.
async fn until_all<'a, T: 'a>(
    callers: impl IntoIterator<Item = &'a T>,
    knows: impl AsyncFn(&T) -> bool,
) -> Result<(), String> {
    let all = async {
        for caller in callers {
            while !knows(caller).await {
                sleep(POLL_EVERY).await;
            }
        }
    };
    timeout(WAIT_MAX, all).await.map_err(|_| format!("a caller saw no change for {WAIT_MAX:?}"))
}

fn summarize(mut times: Vec<Duration>) -> String {
    times.sort();
    let ms = Vec::from_iter(times.iter().map(|time| time.as_secs_f64() * 1e3));
    let [median, longest] = [0.5, 1.0].map(|part| percentile(&ms, part));
    format!("median {median:.0} ms, longest {longest:.0} ms, of {}", ms.len())
}
