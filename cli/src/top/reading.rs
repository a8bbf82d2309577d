//! Polls nodes for the data of `roster top` and combines it with earlier answers.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant, SystemTime};

use futures::future::BoxFuture;
use ratatui::style::Color;
use roster_client::{Call, Client, Error, Event, EventsRequest, Options, Order};
use roster_wire::app::{AppLine, CountsView};
use roster_wire::cluster::ClusterView;
use roster_wire::list::{AppList, ShardSetList};
use roster_wire::query::{Consistency, PageParams, ReadParams};
use roster_wire::scalar::Hex;
use roster_wire::shard_set::ShardSetView;

use crate::connection::Connection;

/// Timeout of a request, after which the next node is polled.
const NODE_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum numbers of apps and shard sets that are read.
const APPS_MAX: u64 = 10_000;
const SETS_MAX: u64 = 500;

/// Maximum number of events read per poll, newest first. If more events occur between two polls,
/// the apps' change counts are too low.
const EVENTS_MAX: usize = 200;

/// Maximum number of revisions whose state hashes are kept, to compare those of different nodes.
const HASHES_MAX: usize = 200;

/// Period over which the changes of an app are counted.
const CHANGES_WITHIN: Duration = Duration::from_secs(10);

/// An app and its recent changes.
#[derive(Clone, Debug)]
pub(super) struct AppStatus {
    pub app: String,
    pub counts: CountsView,
    /// Number of changes of the app's instances within the last 10 s.
    pub changes: usize,
}

/// The result of comparing the state hashes of the nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Agreement {
    /// No two nodes have reported a hash of the same revision yet.
    NotCompared,
    Same {
        nodes: usize,
    },
    Differ {
        revision: u64,
    },
}

/// The data shown by `roster top`.
#[derive(Clone, Debug)]
pub(super) struct Reading {
    /// The node that answered, and when.
    pub node: String,
    pub at: SystemTime,
    /// `None` until a node answers.
    pub cluster: Option<ClusterView>,
    pub agreement: Agreement,
    pub apps: Vec<AppStatus>,
    pub sets: Vec<ShardSetView>,
    /// True if the cluster has more apps, or more shard sets, than were read.
    pub more_apps: bool,
    pub more_sets: bool,
    /// The cluster's latest events, newest first.
    pub events: Vec<Event>,
    /// The reason why the data is old or incomplete.
    pub problem: Option<String>,
}

impl Reading {
    /// Returns empty data, which is shown until a node answers.
    pub fn without(why: &Error) -> Self {
        Self {
            node: String::new(),
            at: SystemTime::now(),
            cluster: None,
            agreement: Agreement::NotCompared,
            apps: Vec::new(),
            sets: Vec::new(),
            more_apps: false,
            more_sets: false,
            events: Vec::new(),
            problem: Some(stale_text(why)),
        }
    }

    /// Keeps the data and notes why there is nothing newer.
    pub fn mark_stale(&mut self, why: &Error) {
        self.problem = Some(stale_text(why));
    }
}

fn stale_text(why: &Error) -> String {
    format!("no newer data: {why}")
}

/// The answers of one node to one poll. Apps, shard sets and events are each a `Result`, since a
/// node that is not ready may fail these requests but still report the cluster's status.
pub(super) struct NodeAnswers {
    node: String,
    cluster: ClusterView,
    apps: Result<AppList, Error>,
    sets: Result<ShardSetList, Error>,
    events: Result<Vec<Event>, Error>,
}

impl NodeAnswers {
    fn problem(&self) -> Option<String> {
        let all = [
            ("apps", self.apps.as_ref().err()),
            ("shard sets", self.sets.as_ref().err()),
            ("events", self.events.as_ref().err()),
        ];
        let first = all.into_iter().find_map(|(what, why)| Some((what, why?)));
        first.map(|(what, why)| format!("no {what}: {why}"))
    }
}

/// Polls one node at a time. Keeps the state hashes and instance events of earlier polls, to
/// compare the nodes and to count each app's recent changes.
pub(super) struct Poller {
    nodes: Vec<(String, Client)>,
    at: usize,
    hashes: BTreeMap<u64, BTreeMap<String, Hex>>,
    /// One entry per recent instance event: the time at which a poll saw it, and its app.
    changes: VecDeque<(Instant, String)>,
    newest_counted: Option<u64>,
}

impl Poller {
    pub fn of(connection: &Connection) -> Result<Self, Error> {
        // Create and drop a client to validate the whole address list. The clients below get one
        // address each, so they would miss errors that concern the list as a whole.
        connection.client()?;
        let options = Options {
            call_timeout: NODE_TIMEOUT,
            retry_timeout: Duration::ZERO,
            ..Options::default()
        };
        let nodes = connection.nodes().into_iter().map(|node| {
            let client = connection.at(node.clone()).client_with(options.clone())?;
            Ok((node, client))
        });
        let nodes = nodes.collect::<Result<_, Error>>()?;
        let (hashes, changes) = (BTreeMap::new(), VecDeque::new());
        Ok(Self { nodes, at: 0, hashes, changes, newest_counted: None })
    }

    /// Switches to the next node.
    pub fn next_node(&mut self) {
        self.at = (self.at + 1) % self.nodes.len();
    }

    /// Polls the current node.
    pub fn ask(&self) -> BoxFuture<'static, Result<NodeAnswers, Error>> {
        let (node, client) = self.nodes[self.at].clone();
        Box::pin(ask(node, client))
    }

    /// Processes an answer. If the node failed or is not ready, the next poll goes to the next
    /// node.
    pub fn take(&mut self, answers: Result<NodeAnswers, Error>) -> Result<Reading, Error> {
        if answers.as_ref().map_or(true, |answers| answers.apps.is_err()) {
            self.next_node();
        }
        Ok(self.reading(answers?))
    }

    /// Returns the data of the first node that is ready, otherwise of any node that answers.
    pub async fn read_from_any(&mut self) -> Result<Reading, Error> {
        let mut last = None;
        for _ in 0..self.nodes.len() {
            let answers = self.ask().await;
            match (self.take(answers), &last) {
                (Ok(reading), _) if reading.problem.is_none() => return Ok(reading),
                (Err(_), Some(Ok(_))) => {}
                (result, _) => last = Some(result),
            }
        }
        last.unwrap_or_else(|| Err(Error::Invalid("--endpoint lists no nodes".into())))
    }

    fn reading(&mut self, answers: NodeAnswers) -> Reading {
        let problem = answers.problem();
        let NodeAnswers { node, cluster, apps, sets, events } = answers;
        self.keep_hashes(&cluster);
        if let Ok(events) = &events {
            self.count_changes(events);
        }
        let (apps, sets) = (apps.ok(), sets.ok());
        Reading {
            node,
            at: SystemTime::now(),
            cluster: Some(cluster),
            agreement: self.agreement(),
            more_apps: apps.as_ref().is_some_and(|page| page.next_cursor.is_some()),
            more_sets: sets.as_ref().is_some_and(|page| page.next_cursor.is_some()),
            apps: apps.map(|page| self.with_changes(page.apps)).unwrap_or_default(),
            sets: sets.map(|page| page.shard_sets).unwrap_or_default(),
            events: events.unwrap_or_default(),
            problem,
        }
    }

    fn keep_hashes(&mut self, cluster: &ClusterView) {
        for node in &cluster.nodes {
            if let (Some(at), Some(hash)) = (node.state_hash_at, &node.state_hash) {
                self.hashes.entry(at).or_default().insert(node.id.clone(), *hash);
            }
        }
        while self.hashes.len() > HASHES_MAX {
            self.hashes.pop_first();
        }
    }

    /// Compares the nodes' state hashes at each revision. Includes hashes from earlier polls, since
    /// nodes seldom report the same revision in one poll.
    fn agreement(&self) -> Agreement {
        let mut most = 0;
        for (revision, answers) in &self.hashes {
            if answers.values().collect::<BTreeSet<_>>().len() > 1 {
                return Agreement::Differ { revision: *revision };
            }
            most = most.max(answers.len());
        }
        match most {
            0 | 1 => Agreement::NotCompared,
            nodes => Agreement::Same { nodes },
        }
    }

    /// Records the instance events that are new since the last poll, for the apps' change counts.
    /// Skips the events of the first poll, since they may be old.
    fn count_changes(&mut self, events: &[Event]) {
        let now = Instant::now();
        self.changes.retain(|(at, _)| now.duration_since(*at) < CHANGES_WITHIN);
        if let Some(newest) = self.newest_counted {
            let new = events.iter().filter(|event| event.revision.0 > newest);
            let of_instances = new.filter(|event| event.kind == "instance");
            self.changes.extend(of_instances.filter_map(|event| Some((now, event.app.clone()?))));
        }
        let newest = events.iter().map(|event| event.revision.0).max();
        self.newest_counted = newest.max(self.newest_counted).or(Some(0));
    }

    fn with_changes(&self, apps: Vec<AppLine>) -> Vec<AppStatus> {
        let mut changes = BTreeMap::<&str, usize>::new();
        for (_, app) in &self.changes {
            *changes.entry(app).or_default() += 1;
        }
        let status = |AppLine { app, counts, .. }| {
            let changes = changes.get(app.as_str()).copied().unwrap_or(0);
            AppStatus { app, counts, changes }
        };
        apps.into_iter().map(status).collect()
    }
}

async fn ask(node: String, client: Client) -> Result<NodeAnswers, Error> {
    let list = async |path: &str, limit: u64| {
        // Use stale reads, so that `roster top` keeps working while the cluster has no leader.
        let stale = ReadParams { consistency: Consistency::Stale, min_revision: None };
        let page = PageParams { limit: Some(limit), cursor: None };
        client.send(Call::get(path.into()).params(&page)?.params(&stale)?).await
    };
    let (cluster, apps, sets, events) = futures::join!(
        client.send(Call::get("/v1/cluster".into())),
        list("/v1/apps", APPS_MAX),
        list("/v1/shard-sets", SETS_MAX),
        newest_events(&client),
    );
    let cluster = cluster?.json()?;
    let apps = apps.and_then(|answer| answer.json());
    let sets = sets.and_then(|answer| answer.json());
    Ok(NodeAnswers { node, cluster, apps, sets, events })
}

/// Reads the newest events. Omits shard events, which would only repeat the events of their
/// instances.
async fn newest_events(client: &Client) -> Result<Vec<Event>, Error> {
    let kinds = ["instance", "app", "ring", "lock", "election", "alarm", "document"];
    let mut pages = client.events(EventsRequest {
        kinds: kinds.map(String::from).to_vec(),
        order: Order::Desc,
        limit: Some(EVENTS_MAX),
        ..EventsRequest::default()
    });
    Ok(pages.next_page().await?.map(|page| page.events).unwrap_or_default())
}

/// The health of the cluster in one word, with the reason.
pub(super) struct Health {
    pub label: &'static str,
    pub why: String,
    pub colour: Color,
}

impl Health {
    const GOOD: Color = Color::Green;
    const WARNING: Color = Color::Yellow;
    const BAD: Color = Color::Red;

    pub fn of(reading: &Reading) -> Self {
        let health = |label, colour, why| Self { label, why, colour };
        let Some(cluster) = reading.cluster.as_ref().filter(|it| !it.nodes.is_empty()) else {
            return health("Unknown", Self::BAD, "no answer yet".into());
        };
        if cluster.leader.is_none() {
            let why = "no leader known; writes fail until one is elected";
            return health("Down", Self::BAD, why.into());
        }
        if let Agreement::Differ { revision } = reading.agreement {
            return health("Diverged", Self::BAD, format!("state hashes differ at {revision}"));
        }
        let outage = cluster.alarms.iter().find_map(|alarm| match alarm.code.as_str() {
            "read-only" => Some(("Read-only", alarm)),
            "no-workers" => Some(("No workers", alarm)),
            _ => None,
        });
        if let Some((label, alarm)) = outage {
            return health(label, Self::BAD, alarm.detail.clone());
        }
        let silent = cluster.nodes.iter().filter(|node| node.role.is_none());
        let silent: Vec<&str> = silent.map(|node| node.id.as_str()).collect();
        if !silent.is_empty() {
            let why = format!("unreachable: node {}", silent.join(", "));
            return health("Degraded", Self::WARNING, why);
        }
        if preserved_scopes(cluster) > 0 {
            let why = "many instances expired at once; evictions are slowed down";
            return health("Self-preservation", Self::WARNING, why.into());
        }
        match cluster.alarms.first() {
            Some(alarm) => health("Degraded", Self::WARNING, alarm.detail.clone()),
            None => health("Healthy", Self::GOOD, "all nodes reachable, no alarms".into()),
        }
    }
}

/// Returns the number of scopes in which self-preservation slows evictions down. A scope is one
/// app, one node, or the whole cluster.
pub(super) fn preserved_scopes(cluster: &ClusterView) -> usize {
    cluster.self_preservation.as_ref().map_or(0, |it| it.scopes.len().saturating_add(it.more))
}

#[cfg(test)]
mod tests {
    use roster_client::Revision;

    use super::*;
    use crate::samples::{alarm, cluster, member};

    fn answers(apps: Result<AppList, Error>, events: Result<Vec<Event>, Error>) -> NodeAnswers {
        let sets = Ok(ShardSetList::new(Vec::new(), None, Revision(1)));
        NodeAnswers { node: String::new(), cluster: cluster(Vec::new()), apps, sets, events }
    }

    fn of_app(name: &str) -> Result<AppList, Error> {
        let (counts, revision) = (CountsView::default(), Revision(1));
        let apps = vec![AppLine { app: name.into(), kind: 0, counts, revision }];
        Ok(AppList::new(apps, None, revision))
    }

    fn change(revision: u64) -> Event {
        let line = format!(
            r#"{{"event":"delete","kind":"instance","revision":{revision},"app":"pay","id":"a"}}"#
        );
        Event::parse(&line).expect("an event")
    }

    fn refused() -> Error {
        Error::Invalid("not now".into())
    }

    #[test]
    fn failed_requests_are_reported_and_earlier_events_are_not_counted() {
        let mut poller = Poller::of(&Connection::open("127.0.0.1:1".into())).expect("an endpoint");
        let first = poller.take(Ok(answers(of_app("pay"), Err(refused())))).expect("a reading");
        assert_eq!(first.problem.as_deref(), Some("no events: not now"));
        let old = vec![change(7), change(6)];
        let second = poller.take(Ok(answers(of_app("pay"), Ok(old)))).expect("a reading");
        assert_eq!(second.apps[0].changes, 0, "their age is unknown");
        let new = vec![change(9), change(8), change(7)];
        let third = poller.take(Ok(answers(of_app("pay"), Ok(new)))).expect("a reading");
        assert_eq!((third.apps[0].changes, third.problem), (2, None));
    }

    #[test]
    fn an_outage_is_reported_before_lesser_problems() {
        let of = |alarms: &[&str]| {
            let alarms = alarms.iter().copied().map(alarm).collect();
            let cluster = Some(ClusterView { alarms, ..cluster(vec![member(2, None)]) });
            let reading = Reading { cluster, ..Reading::without(&refused()) };
            let Health { label, why, .. } = Health::of(&reading);
            (label, why)
        };
        assert_eq!(of(&["disk-full"]), ("Degraded", "unreachable: node 2".into()));
        assert_eq!(of(&["disk-full", "read-only"]), ("Read-only", "read-only".into()));
        assert_eq!(of(&["no-workers"]), ("No workers", "no-workers".into()));
    }

    #[test]
    fn the_next_node_is_polled_if_one_is_not_ready() {
        let mut poller =
            Poller::of(&Connection::open("127.0.0.1:1,127.0.0.1:2".into())).expect("endpoints");
        poller.take(Ok(answers(of_app("pay"), Ok(Vec::new())))).expect("a reading");
        assert_eq!(poller.at, 0);
        poller.take(Ok(answers(Err(refused()), Ok(Vec::new())))).expect("a reading");
        assert_eq!(poller.at, 1);
        assert!(poller.take(Err(refused())).is_err());
        assert_eq!(poller.at, 0);
    }
}
