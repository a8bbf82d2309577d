//! Which host runs and follows which apps. Hosts and apps are numbered from 0.

use std::fmt;
use std::net::Ipv4Addr;

/// An app that every host follows in addition, to show that its agent receives changes.
pub const PROBE: &str = "probe";

/// The most instances of an app whose addresses certainly fit into a DNS response over UDP.
const INSTANCES_PER_APP_MAX: usize = 20;

#[derive(Debug, clap::Args)]
pub struct Layout {
    /// Number of hosts, each with an agent
    #[arg(long, default_value_t = 2_000, value_name = "COUNT")]
    pub hosts: usize,
    /// Number of apps
    #[arg(long, default_value_t = 1_500, value_name = "COUNT")]
    pub apps: usize,
    /// Number of instances of all apps together
    #[arg(long, default_value_t = 15_000, value_name = "COUNT")]
    pub instances: usize,
    /// Number of apps that each host follows
    #[arg(long, default_value_t = 50, value_name = "COUNT")]
    followed: usize,
    /// Number of hosts whose agent is a process of its own
    #[arg(long, default_value_t = 50, value_name = "COUNT")]
    pub processes: usize,
    /// Number of those hosts that follow all apps, as Prometheus does
    #[arg(long, default_value_t = 3, value_name = "COUNT")]
    pub scrapers: usize,
}

impl Layout {
    pub fn check(&self) -> Result<(), String> {
        let per_app = self.instances.checked_div(self.apps).unwrap_or(0);
        let per_app_max = INSTANCES_PER_APP_MAX.min(self.hosts);
        if per_app * self.apps != self.instances || !(2..=per_app_max).contains(&per_app) {
            return Err(format!("--instances must be 2 to {per_app_max} times --apps"));
        }
        if self.scrapers > self.processes || self.processes > self.hosts {
            return Err("--scrapers must not exceed --processes, nor that --hosts".into());
        }
        Ok(())
    }

    pub fn app(number: usize) -> String {
        format!("app-{number}")
    }

    pub fn address(host: usize) -> Ipv4Addr {
        Ipv4Addr::from_bits(Ipv4Addr::new(127, 1, 0, 1).to_bits() + host as u32)
    }

    fn per_app(&self) -> usize {
        self.instances / self.apps
    }

    pub fn apps_on(&self, host: usize) -> impl Iterator<Item = usize> {
        (host..self.instances).step_by(self.hosts).map(|instance| instance / self.per_app())
    }

    pub fn hosts_of(&self, app: usize) -> impl Iterator<Item = usize> {
        (app * self.per_app()..).take(self.per_app()).map(|instance| instance % self.hosts)
    }

    fn followed_numbers(&self, host: usize) -> impl Iterator<Item = usize> {
        (host * self.followed..).take(self.followed).map(|number| number % self.apps)
    }

    /// Returns the names of the apps that the callers on a host use.
    pub fn followed_by(&self, host: usize) -> impl Iterator<Item = String> {
        self.followed_numbers(host).map(Self::app)
    }

    pub fn followers_of(&self, app: usize) -> impl Iterator<Item = usize> {
        (0..self.hosts).filter(move |host| self.followed_numbers(*host).any(|it| it == app))
    }
}

impl fmt::Display for Layout {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { hosts, apps, instances, followed, processes, scrapers } = self;
        write!(
            f,
            "{hosts} hosts with {instances} instances of {apps} apps. Each follows {followed} apps, \
             and {scrapers} follow all. {processes} agents are processes of their own"
        )
    }
}
