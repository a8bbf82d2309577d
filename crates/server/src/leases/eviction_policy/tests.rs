use fastrand::Rng;
use proptest::prelude::{
    Just, ProptestConfig, Strategy, prop, prop_assert, prop_assert_eq, prop_assume, prop_oneof,
    proptest,
};

use super::*;

const TTL: u64 = 15_000;
const TICK: u64 = 20;
const MINUTE: u64 = 60_000;

/// Model of a registry whose sessions expire and are evicted.
struct World {
    self_preservation: EvictionPolicy,
    rng: Rng,
    now: u64,
    /// Milliseconds per tick.
    step: u64,
    live: BTreeMap<AppName, u64>,
    /// Expired sessions that were neither renewed nor evicted.
    expired: BTreeMap<SessionId, ExpiredSession>,
    down: BTreeMap<NodeId, u64>,
    /// Evicted sessions with their times.
    evicted: Vec<(u64, ExpiredSession)>,
    transitions: Vec<(u64, Transition)>,
    marked: BTreeSet<SessionId>,
    last_session: u64,
    /// The machine assigned to the sessions that expire next.
    machine: Option<Machine>,
}

impl InstanceCounts for BTreeMap<AppName, u64> {
    fn instances(&self) -> u64 {
        self.values().sum()
    }

    fn instances_of(&self, app: &AppName) -> u64 {
        self.get(app).copied().unwrap_or(0)
    }
}

fn app(name: &str) -> AppName {
    AppName::new(name).expect("a name")
}

fn about(name: Option<&str>) -> Scope {
    name.map_or(Scope::All, |name| Scope::App(app(name)))
}

impl World {
    fn new(apps: &[(&str, u64)]) -> Self {
        Self::with(SelfPreservationSettings::default(), apps)
    }

    fn with(settings: SelfPreservationSettings, apps: &[(&str, u64)]) -> Self {
        Self {
            self_preservation: EvictionPolicy::new(settings, 0),
            rng: Rng::with_seed(7),
            now: 0,
            step: TICK,
            live: apps.iter().map(|(name, count)| (app(name), *count)).collect(),
            expired: BTreeMap::new(),
            down: BTreeMap::new(),
            evicted: Vec::new(),
            transitions: Vec::new(),
            marked: BTreeSet::new(),
            last_session: 0,
            machine: None,
        }
    }

    /// Expires `count` instances of an app, each on its own session.
    fn stop(&mut self, name: &str, count: u64) {
        self.stop_by(name, count, Some(1));
    }

    fn stop_by(&mut self, name: &str, count: u64, via: Option<NodeId>) {
        (0..count).for_each(|_| self.stop_session(vec![(app(name), 1)], via));
    }

    /// Expires `count` instances of an app for which self-preservation is off.
    fn stop_workers(&mut self, name: &str, count: u64, via: NodeId) {
        (0..count).for_each(|_| self.expire(vec![(app(name), 1)], Some(via), false));
    }

    fn stop_session(&mut self, instances_by_app: Vec<(AppName, u64)>, via: Option<NodeId>) {
        self.expire(instances_by_app, via, true);
    }

    fn expire(
        &mut self,
        instances_by_app: Vec<(AppName, u64)>,
        via: Option<NodeId>,
        may_preserve: bool,
    ) {
        self.last_session += 1;
        let session = SessionId(self.last_session);
        let heard = self.now.saturating_sub(TTL);
        let touched = Revision(session.0);
        let by = via.map_or(LastContact::NoneYet, LastContact::Node);
        let expired = ExpiredSession {
            session,
            touched,
            ttl_ms: TTL,
            heard,
            by,
            machine: self.machine.clone(),
            instances_by_app,
            may_preserve,
        };
        self.expired.insert(session, expired.clone());
        assert!(self.self_preservation.add_expired(expired, self.now));
    }

    fn tick(&mut self) {
        self.now += self.step;
        self.self_preservation.set_unreachable(&self.down, self.now);
        let transitions = self.self_preservation.update_scopes(&self.live, self.now);
        self.transitions.extend(transitions.into_iter().map(|transition| (self.now, transition)));
        for session in self.self_preservation.choose_evictions(&mut self.rng, self.now) {
            let gone = self.expired.remove(&session).expect("an evicted session was expired");
            for (app, count) in &gone.instances_by_app {
                *self.live.get_mut(app).expect("an app") -= count;
            }
            self.self_preservation.on_ended(session);
            self.marked.remove(&session);
            self.evicted.push((self.now, gone));
        }
        for mark in self.marks() {
            assert_ne!(self.marked.contains(&mark.session), mark.suspect, "marked twice");
            if mark.suspect {
                assert!(self.expired.contains_key(&mark.session), "marked, but not expired");
                self.marked.insert(mark.session);
            } else {
                self.marked.remove(&mark.session);
            }
        }
    }

    /// Returns the sessions that the policy wants to mark as suspect or to unmark. `self.marked`
    /// stands in for the marks in the replicated state.
    fn marks(&mut self) -> Vec<SuspectChange> {
        let stored =
            |session: SessionId| Some((Revision(session.0), self.marked.contains(&session)));
        self.self_preservation.suspect_changes(1_000, stored)
    }

    fn pass(&mut self, ms: u64) {
        (0..ms / self.step).for_each(|_| self.tick());
    }

    /// Renews all expired sessions of an app.
    fn recover(&mut self, name: &str) {
        let is_of = |expired: &ExpiredSession| {
            expired.instances_by_app.iter().any(|(of, _)| *of == app(name))
        };
        for (session, expired) in std::mem::take(&mut self.expired) {
            if is_of(&expired) {
                self.self_preservation.on_renewed(session);
            } else {
                self.expired.insert(session, expired);
            }
        }
    }

    fn gone_of(&self, name: &str) -> usize {
        let of =
            |gone: &ExpiredSession| gone.instances_by_app.iter().any(|(of, _)| *of == app(name));
        self.evicted.iter().filter(|(_, gone)| of(gone)).count()
    }

    fn preserved_scopes(&self) -> Vec<Scope> {
        self.self_preservation.scopes().cloned().collect()
    }

    fn reasons(&self) -> Vec<SelfPreservationEnd> {
        let reason = |(_, transition): &(u64, Transition)| match transition {
            Transition::Entered(..) => None,
            Transition::Left(_, reason) => Some(*reason),
        };
        self.transitions.iter().filter_map(reason).collect()
    }

    fn set_overrides(&mut self, overrides: &[(Option<&str>, EvictionMode)]) {
        self.self_preservation
            .set_overrides(overrides.iter().map(|(name, mode)| (about(*name), *mode)).collect());
    }
}

#[test]
fn small_losses_are_evicted_at_once_whatever_their_share() {
    let mut world = World::new(&[("pay", 10), ("search", 100)]);
    world.stop("pay", 10);
    world.stop("search", 10);
    world.pass(100);
    assert_eq!(world.evicted.len(), 20);
    assert_eq!(world.preserved_scopes(), []);
}

#[test]
fn the_loss_of_most_of_an_app_is_evicted_slowly_and_self_preservation_ends_automatically() {
    let mut world = World::new(&[("pay", 100), ("search", 1_000)]);
    world.stop("pay", 90);
    world.pass(100);
    assert_eq!(world.preserved_scopes(), [Scope::App(app("pay"))]);
    assert_eq!(world.evicted.len(), 0);
    assert_eq!(world.marked.len(), 90, "all are suspect");
    world.pass(MINUTE);
    assert!((5..=7).contains(&world.gone_of("pay")), "{}", world.gone_of("pay"));
    world.pass(15 * MINUTE);
    assert_eq!(world.gone_of("pay"), 90);
    world.pass(3 * MINUTE);
    assert_eq!(world.preserved_scopes(), []);
    assert_eq!(world.reasons(), [SelfPreservationEnd::Evicted]);
}

#[test]
fn renewed_sessions_are_no_longer_suspect_and_self_preservation_ends() {
    let mut world = World::new(&[("pay", 100)]);
    world.stop("pay", 100);
    world.pass(1_000);
    let lost = world.evicted.len();
    world.recover("pay");
    world.pass(3 * MINUTE);
    assert_eq!(world.evicted.len(), lost, "a renewed session was evicted");
    assert!(world.marked.is_empty());
    assert_eq!(world.preserved_scopes(), []);
    assert!(world.reasons().contains(&SelfPreservationEnd::Recovered));
}

#[test]
fn evictions_within_the_window_count_and_deregistrations_do_not() {
    let mut world = World::new(&[("pay", 100), ("other", 1_000)]);
    for _ in 0..10 {
        world.stop("pay", 5);
        world.pass(5_000);
    }
    assert_eq!(world.evicted.len(), 50, "half is not more than half");
    world.stop("pay", 5);
    world.pass(100);
    assert_eq!(world.preserved_scopes(), [Scope::App(app("pay"))]);

    let mut leaving = World::new(&[("pay", 100), ("other", 1_000)]);
    *leaving.live.get_mut(&app("pay")).expect("an app") = 30;
    leaving.stop("pay", 12);
    leaving.pass(100);
    assert_eq!(leaving.evicted.len(), 12, "70 left by themselves");
}

#[test]
fn a_single_expired_session_is_evicted_at_once_beside_another_apps_mass_loss() {
    let mut world = World::new(&[("pay", 1_000), ("search", 20), ("large", 100_000)]);
    world.stop("pay", 900);
    world.pass(1_000);
    world.stop("search", 1);
    world.tick();
    assert_eq!(world.gone_of("search"), 1);
}

#[test]
fn small_losses_are_evicted_at_once_while_the_whole_registry_is_in_self_preservation() {
    let mut world = World::new(&[("pay", 1_000), ("search", 20)]);
    world.stop("pay", 900);
    world.pass(1_000);
    assert!(world.preserved_scopes().contains(&Scope::All));
    let before = world.gone_of("pay");
    world.stop("search", 5);
    world.tick();
    assert_eq!(world.gone_of("search"), 5);
    assert!(world.gone_of("pay") <= before + 1);
}

#[test]
fn a_large_apps_mass_loss_does_not_speed_up_the_evictions_of_a_small_app() {
    let mut world = World::new(&[("large", 5_000), ("small", 60), ("late", 60)]);
    (0..50).for_each(|_| world.stop_session(vec![(app("large"), 100)], Some(1)));
    world.pass(10_000);
    world.stop("small", 60);
    world.stop("late", 60);
    world.pass(MINUTE);
    assert!(world.gone_of("small") <= 5, "{} were evicted", world.gone_of("small"));
    assert_eq!(world.preserved_scopes(), [Scope::All]);

    // Self-preservation of all instances hides that of single apps, and ends some time after
    // `large` recovers. By then `late` has recovered too, so only `small` is still preserved.
    world.recover("large");
    world.pass(MINUTE / 2);
    world.recover("late");
    world.pass(MINUTE * 3 / 4);
    assert_eq!(world.preserved_scopes(), [about(Some("small"))]);
    assert!(matches!(world.transitions.last(), Some((_, Transition::Entered(Scope::App(_), _)))));
}

#[test]
fn a_small_loss_in_each_of_many_apps_is_a_mass_loss_too() {
    let names: Vec<_> = (0..1_000).map(|n| format!("app-{n}")).collect();
    let apps: Vec<_> = names.iter().map(|name| (name.as_str(), 2)).collect();
    let mut world = World::new(&apps);
    names.iter().for_each(|name| world.stop(name, 1));
    world.pass(1_000);
    assert_eq!(world.preserved_scopes(), [Scope::All]);
    let min_sessions = world.self_preservation.settings.min_sessions_of_all() as usize;
    assert!(
        (min_sessions..min_sessions + 3).contains(&world.evicted.len()),
        "{}",
        world.evicted.len()
    );
}

#[test]
fn sessions_of_an_unreachable_node_are_retained_until_one_ttl_after_its_return() {
    let mut world = World::new(&[("pay", 10_000)]);
    world.down.insert(2, 200);
    world.tick();
    // The leader cannot reach node 2, and 200 sessions that use this node have missed a heartbeat.
    // That indicates a mass loss, so even the first session that expires is retained.
    world.stop_by("pay", 1, Some(2));
    world.pass(100);
    assert_eq!(world.preserved_scopes(), [Scope::Node(2)]);
    world.stop_by("pay", 199, Some(2));
    world.stop_by("pay", 1, Some(3));
    world.pass(1_000);
    assert_eq!(world.evicted.len(), 1, "only the session of the other node");
    world.down.clear();
    world.pass(TTL - 1_000);
    assert!(
        world.evicted.len() <= 6,
        "only at the slow rate, but {} were evicted",
        world.evicted.len()
    );
    world.recover("pay");
    world.pass(1_000);
    assert_eq!(world.preserved_scopes(), []);
    assert_eq!(world.reasons(), [SelfPreservationEnd::Recovered]);
}

#[test]
fn sessions_that_do_not_return_with_their_node_are_evicted() {
    let mut world = World::new(&[("pay", 10_000)]);
    world.down.insert(2, 200);
    world.tick();
    world.stop_by("pay", 200, Some(2));
    world.pass(1_000);
    world.down.clear();
    world.pass(TTL + 2_000);
    assert_eq!(world.evicted.len(), 200);
}

#[test]
fn a_few_services_that_die_with_their_node_are_evicted_at_once() {
    let mut world = World::new(&[("pay", 10_000)]);
    world.down.insert(2, 5);
    world.tick();
    world.stop_by("pay", 5, Some(2));
    world.pass(100);
    assert_eq!(world.evicted.len(), 5);
}

#[test]
fn a_new_leader_attributes_missing_heartbeats_to_the_unreachable_node() {
    let mut world = World::new(&[("pay", 10_000)]);
    world.down.insert(1, 500);
    world.tick();
    world.stop_by("pay", 500, None);
    world.pass(10_000);
    assert_eq!(world.preserved_scopes(), [Scope::Node(1)]);
    assert!(world.evicted.len() <= 6, "{} were evicted", world.evicted.len());
    assert_eq!(world.marked.len() + world.evicted.len(), 500);
}

#[test]
fn a_mass_loss_of_workers_is_evicted_at_once_and_delays_nobody_else() {
    let mut world = World::new(&[("work", 48), ("pay", 40)]);
    world.stop_workers("work", 40, 1);
    world.stop("pay", 11);
    world.pass(100);
    assert_eq!((world.gone_of("work"), world.gone_of("pay")), (40, 11));
    assert_eq!(world.transitions, []);
}

#[test]
fn workers_are_evicted_at_once_while_others_are_preserved_in_every_scope() {
    let mut world = World::new(&[("pay", 300)]);
    world.down.insert(2, 100);
    world.tick();
    world.stop("pay", 100);
    world.stop_by("pay", 50, Some(2));
    world.pass(100);
    assert_eq!(world.preserved_scopes(), [Scope::All, Scope::Node(2)]);
    world.stop_workers("pay", 40, 1);
    world.stop_workers("pay", 40, 2);
    world.pass(100);
    assert_eq!(world.evicted.len(), 80);
    assert!(world.evicted.iter().all(|(_, gone)| !gone.may_preserve));
    assert_eq!(world.marked.len(), 150);
}

#[test]
fn switching_self_preservation_off_evicts_the_suspects() {
    let mut world = World::new(&[("pay", 100), ("search", 1_000)]);
    world.stop("pay", 90);
    world.pass(100);
    assert_eq!(world.marked.len(), 90);
    for session in world.expired.keys() {
        world.self_preservation.set_may_preserve(*session, false);
    }
    world.pass(100);
    assert_eq!(world.gone_of("pay"), 90);
    world.pass(2 * MINUTE);
    assert_eq!(world.reasons(), [SelfPreservationEnd::Evicted]);
}

#[test]
fn an_operator_can_suspend_the_evictions_of_workers_too() {
    let mut world = World::new(&[("work", 48)]);
    world.set_overrides(&[(None, EvictionMode::Suspend)]);
    world.stop_workers("work", 40, 1);
    world.pass(MINUTE);
    assert_eq!((world.evicted.len(), world.marked.len()), (0, 40));
}

#[test]
fn an_override_allows_evictions_at_the_ordinary_rate() {
    let mut world = World::new(&[("pay", 1_000), ("search", 10_000)]);
    world.stop("pay", 900);
    world.pass(1_000);
    world.set_overrides(&[(Some("pay"), EvictionMode::Allow)]);
    world.pass(1_000);
    assert_eq!(world.gone_of("pay"), 900);
    assert!(world.reasons().contains(&SelfPreservationEnd::Released));
}

#[test]
fn an_override_suspends_evictions_and_an_apps_own_override_comes_first() {
    let mut world = World::new(&[("pay", 1_000), ("search", 1_000)]);
    world.set_overrides(&[(None, EvictionMode::Suspend), (Some("search"), EvictionMode::Allow)]);
    world.stop("pay", 3);
    world.stop("search", 3);
    world.pass(20 * MINUTE);
    assert_eq!((world.gone_of("pay"), world.gone_of("search")), (0, 3));
    assert_eq!(world.marked.len(), 3, "suspended sessions are suspect");
    world.set_overrides(&[(None, EvictionMode::Allow), (Some("pay"), EvictionMode::Suspend)]);
    world.pass(1_000);
    assert_eq!(world.gone_of("pay"), 0);
    world.set_overrides(&[]);
    world.tick();
    assert_eq!(world.gone_of("pay"), 3);
}

#[test]
fn an_app_with_many_expired_sessions_does_not_delay_a_small_app() {
    let settings = SelfPreservationSettings {
        threshold_percent: 100,
        app_threshold_percent: 100,
        ..slow(1_000)
    };
    let mut world = World::with(settings, &[("large", 50_000), ("small", 20)]);
    world.stop("large", 20_000);
    world.pass(1_000);
    world.stop("small", 5);
    world.pass(200);
    assert_eq!(world.gone_of("small"), 5);
    assert!(world.gone_of("large") < 2_000);
}

fn slow(rate: u64) -> SelfPreservationSettings {
    SelfPreservationSettings { rate, ..SelfPreservationSettings::default() }
}

#[test]
fn a_session_with_most_of_an_app_is_evicted_last() {
    let settings = SelfPreservationSettings { min_sessions: 0, ..Default::default() };
    let mut world = World::with(settings, &[("pay", 1_000), ("other", 100_000)]);
    world.stop_session(vec![(app("pay"), 900)], Some(1));
    world.pass(14 * MINUTE);
    assert_eq!(world.evicted.len(), 0);
    world.pass(2 * MINUTE);
    assert_eq!(world.evicted.len(), 1);
}

#[test]
fn one_host_is_evicted_at_once_however_many_instances_it_has_but_not_many_hosts() {
    let mut world = World::new(&[("pay", 1_000), ("search", 1_000)]);
    world.stop_session(vec![(app("pay"), 600), (app("search"), 600)], Some(1));
    world.pass(100);
    assert_eq!((world.evicted.len(), world.preserved_scopes()), (1, vec![]));
    world.pass(2 * MINUTE);
    (0..11).for_each(|_| world.stop_session(vec![(app("pay"), 30)], Some(1)));
    world.pass(100);
    assert_eq!((world.evicted.len(), world.preserved_scopes()), (1, vec![about(Some("pay"))]));
}

#[test]
fn the_sessions_of_one_machine_count_as_one_for_a_window() {
    let mut world = World::new(&[("pay", 100)]);
    let mut stop_machines = |numbers: std::ops::Range<u8>, sessions, then_ms| {
        for number in numbers {
            let name = HostName::new("localhost").expect("a name");
            world.machine = Some(Arc::new((name, format!("10.0.0.{number}"))));
            world.stop("pay", sessions);
        }
        world.pass(then_ms);
        (world.evicted.len(), world.preserved_scopes())
    };
    assert_eq!(stop_machines(0..1, 60, 2 * MINUTE), (60, vec![]));
    assert_eq!(stop_machines(1..11, 3, 100), (90, vec![]));
    assert_eq!(stop_machines(11..12, 3, 100), (90, vec![about(Some("pay"))]));
}

#[test]
fn instances_evicted_by_an_earlier_leader_do_not_count_as_recovered() {
    let mut world = World::new(&[("pay", 100)]);
    world.self_preservation.resume(Scope::All, Loss { expired: 0, peak: 200, total: 300 }, 0);
    world.pass(3 * MINUTE);
    assert_eq!(world.reasons(), [SelfPreservationEnd::Evicted]);
}

#[test]
fn a_new_leader_continues_self_preservation_and_keeps_the_suspects() {
    let mut world = World::new(&[("pay", 1_000), ("other", 10_000)]);
    let pay = Scope::App(app("pay"));
    world.self_preservation.resume(pay.clone(), Loss { expired: 700, peak: 900, total: 1_000 }, 0);
    let expired = |session| ExpiredSession {
        session: SessionId(session),
        touched: Revision(session),
        ttl_ms: TTL,
        heard: 0,
        by: LastContact::NoneYet,
        machine: None,
        instances_by_app: vec![(app("pay"), 1)],
        may_preserve: true,
    };
    (1..=700)
        .for_each(|session| world.self_preservation.add_inherited_suspect(expired(session), 0));
    world.pass(TTL);
    assert_eq!(world.evicted.len(), 0, "evicted before this leader found it expired");
    assert_eq!(world.preserved_scopes(), std::slice::from_ref(&pay));
    // The old leader, node 1, becomes unreachable. The 700 suspect sessions had expired before
    // that, so the policy must not blame their expiry on node 1.
    world.down.insert(1, 700);
    world.tick();
    for session in 1..=700 {
        world.expired.insert(SessionId(session), expired(session));
        world.marked.insert(SessionId(session));
        assert!(world.self_preservation.add_expired(expired(session), world.now));
    }
    world.pass(MINUTE);
    assert_eq!(world.preserved_scopes(), [pay]);
    assert!((50..=80).contains(&world.evicted.len()), "{} were evicted", world.evicted.len());
}

#[test]
fn evictions_that_were_not_proposed_are_no_loss() {
    let mut world = World::new(&[("pay", 100)]);
    world.stop("pay", 10);
    world.self_preservation.update_scopes(&world.live, 100);
    let chosen = world.self_preservation.choose_evictions(&mut world.rng, 100);
    assert_eq!(chosen.len(), 10);
    chosen.into_iter().for_each(|session| world.self_preservation.on_not_proposed(session));
    assert_eq!(world.self_preservation.of_all.instances.lost(), 0);
    assert!(world.self_preservation.under_way.is_empty());
}

#[test]
fn evictions_that_were_not_proposed_do_not_raise_the_rate() {
    let mut world = World::new(&[("pay", 1_000), ("other", 10), ("large", 500)]);
    world.stop("pay", 900);
    world.pass(1_000);
    world.stop("other", 1);
    assert_eq!(world.preserved_scopes(), [Scope::All]);
    let before = world.self_preservation.loss(&Scope::All, &world.live).peak;
    let mut not_proposed = 0;
    for _ in 0..3_000 {
        world.now += TICK;
        world.self_preservation.update_scopes(&world.live, world.now);
        for session in world.self_preservation.choose_evictions(&mut world.rng, world.now) {
            not_proposed += 1;
            world.self_preservation.on_not_proposed(session);
            assert!(
                world.self_preservation.add_expired(world.expired[&session].clone(), world.now)
            );
        }
    }
    assert!(not_proposed > 1_000, "only {not_proposed} were chosen");
    let after = world.self_preservation.loss(&Scope::All, &world.live).peak;
    assert!(after <= before + 1, "the peak grew from {before} to {after}");
    assert_eq!(world.self_preservation.small_losses.sum(), 0, "small losses have their full limit");
}

#[test]
fn a_pause_of_evictions_does_not_end_in_a_burst() {
    let mut world = World::new(&[("pay", 1_000)]);
    world.stop("pay", 900);
    world.pass(1_000);
    let before = world.evicted.len();
    for _ in 0..10 * MINUTE / TICK {
        world.now += TICK;
        world.self_preservation.update_scopes(&world.live, world.now);
        world.self_preservation.skip_refill(world.now);
    }
    world.pass(MINUTE);
    let in_a_minute = world.evicted.len() - before;
    assert!((55..=65).contains(&in_a_minute), "{in_a_minute} were evicted");
}

#[test]
fn all_sessions_of_a_node_that_is_back_are_examined_over_several_iterations() {
    let count = 3 * SCANNED_PER_ITERATION as u64 + 1;
    let mut world = World::new(&[("pay", 100 * count)]);
    world.down.insert(2, count);
    world.tick();
    world.stop_by("pay", count, Some(2));
    world.down.clear();
    world.tick();
    assert_eq!(world.self_preservation.fault_ends.len(), SCANNED_PER_ITERATION);
    world.pass(4 * TICK);
    assert_eq!(world.self_preservation.fault_ends.len() + world.evicted.len(), count as usize);
    world.pass(TTL - 10 * TICK);
    assert!((world.evicted.len() as u64) < count / 10, "only at the slow rate");
    world.step = TICK;
    world.pass(1_000 + 10 * TICK);
    assert_eq!(world.evicted.len() as u64, count);
}

#[test]
fn groups_that_no_rate_allows_to_evict_are_not_examined() {
    let names: Vec<_> = (0..100).map(|n| format!("app-{n}")).collect();
    let apps: Vec<_> = names.iter().map(|name| (name.as_str(), 20)).collect();
    let mut world = World::new(&apps);
    names.iter().for_each(|name| world.stop(name, 20));
    world.pass(1_000);
    assert_eq!(world.preserved_scopes(), [Scope::All]);
    let groups = |world: &mut World| {
        let self_preservation = &world.self_preservation;
        self_preservation
            .waiting
            .random_groups(&mut world.rng, 1_000, |group| self_preservation.may_evict(group))
            .len()
    };
    assert_eq!(groups(&mut world), 0);
    world.set_overrides(&[(Some("app-1"), EvictionMode::Allow)]);
    assert_eq!(groups(&mut world), 100);
    let before = world.evicted.len();
    world.tick();
    assert!(world.evicted.len() >= before + 19, "allowed evictions wait for no rate");
}

#[test]
fn a_session_that_expires_again_while_its_mark_is_removed_is_marked_again() {
    let mut world = World::new(&[("pay", 100)]);
    world.stop("pay", 100);
    assert_eq!(world.marks(), [], "no self-preservation yet");
    world.pass(1_000);
    let (session, expired) = world.expired.first_key_value().expect("one is expired");
    let session = *session;
    let again = expired.clone();
    world.self_preservation.on_renewed(session);
    let taken_off = world.marks();
    assert!(taken_off.iter().all(|mark| mark.session == session && !mark.suspect));
    assert_eq!(taken_off.len(), 1);
    assert!(world.self_preservation.add_expired(again, world.now));
    // The command that removes the suspect mark is applied late: the session has expired again.
    world.marked.remove(&session);
    let marks = world.marks();
    assert!(marks.iter().any(|mark| mark.session == session && mark.suspect), "{marks:?}");
}

#[test]
fn a_mark_that_was_lost_or_left_behind_is_corrected_once_it_is_checked() {
    let mut world = World::new(&[("pay", 100)]);
    world.stop("pay", 100);
    world.pass(1_000);
    let session = *world.expired.first_key_value().expect("one is expired").0;
    let nobody = SessionId(0);
    world.marked.remove(&session);
    world.marked.insert(nobody);
    assert_eq!(world.marks(), []);
    world.self_preservation.recheck_suspects([session, nobody]);
    let marks: Vec<_> = world.marks().iter().map(|mark| (mark.session, mark.suspect)).collect();
    assert_eq!(marks, [(nobody, false), (session, true)]);
}

#[derive(Clone, Debug)]
enum Action {
    Stop { app: usize, count: u64, via: Option<NodeId> },
    StopLarge { apps: Vec<usize>, count: u64 },
    Recover { app: usize },
    Down { node: NodeId, late: u64 },
    Up { node: NodeId },
    Override { app: Option<usize>, mode: Option<EvictionMode> },
    Pass { ms: u64 },
}

const APPS: [(&str, u64); 4] = [("a", 5), ("b", 50), ("c", 400), ("d", 1_000)];

fn action() -> impl Strategy<Value = Action> {
    let app = 0..APPS.len();
    let mode = prop_oneof![Just(EvictionMode::Allow), Just(EvictionMode::Suspend)];
    prop_oneof![
        4 => (app.clone(), 1..200_u64, prop::option::of(1..4_u64))
            .prop_map(|(app, count, via)| Action::Stop { app, count, via }),
        1 => (prop::collection::vec(app.clone(), 0..3), 1..50_u64)
            .prop_map(|(apps, count)| Action::StopLarge { apps, count }),
        1 => app.clone().prop_map(|app| Action::Recover { app }),
        1 => (1..4_u64, 0..100_u64).prop_map(|(node, late)| Action::Down { node, late }),
        1 => (1..4_u64).prop_map(|node| Action::Up { node }),
        1 => (prop::option::of(app), prop::option::of(mode))
            .prop_map(|(app, mode)| Action::Override { app, mode }),
        4 => (0..90_000_u64).prop_map(|ms| Action::Pass { ms }),
    ]
}

/// A [`World`] to which the property tests apply random actions. It checks invariants after each
/// tick.
struct Any {
    world: World,
    overrides: BTreeMap<Scope, EvictionMode>,
}

impl Any {
    fn new() -> Self {
        Self { world: World::with(slow(100), &APPS), overrides: BTreeMap::new() }
    }

    fn apply(&mut self, action: Action) {
        let world = &mut self.world;
        match action {
            Action::Stop { app: at, count, via } => {
                let (name, _) = APPS[at];
                let left = world.live[&app(name)] - expired_of(world, &app(name));
                world.stop_by(name, count.min(left), via);
            }
            Action::StopLarge { apps, count } => {
                let apps: BTreeSet<_> = apps.into_iter().map(|at| app(APPS[at].0)).collect();
                let instances_by_app: Vec<_> = apps
                    .into_iter()
                    .filter(|app| world.live[app] - expired_of(world, app) >= count)
                    .map(|app| (app, count))
                    .collect();
                world.stop_session(instances_by_app, Some(1));
            }
            Action::Recover { app } => world.recover(APPS[app].0),
            Action::Down { node, late } => {
                world.down.insert(node, late);
            }
            Action::Up { node } => {
                world.down.remove(&node);
            }
            Action::Override { app: at, mode } => {
                let about = about(at.map(|at| APPS[at].0));
                match mode {
                    Some(mode) => self.overrides.insert(about, mode),
                    None => self.overrides.remove(&about),
                };
                world.self_preservation.set_overrides(self.overrides.clone());
            }
            Action::Pass { ms } => (0..ms / TICK).for_each(|_| self.tick()),
        }
    }

    fn tick(&mut self) {
        let before = self.world.evicted.len();
        self.world.tick();
        for (_, gone) in &self.world.evicted[before..] {
            for app in gone.apps() {
                let override_mode =
                    app.and_then(|app| self.overrides.get(&Scope::App(app.clone())));
                let override_mode = override_mode.or_else(|| self.overrides.get(&Scope::All));
                assert_ne!(override_mode, Some(&EvictionMode::Suspend), "an operator holds it");
            }
        }
        let pending: Vec<_> = self.world.self_preservation.pending_after(None).collect();
        let expired: Vec<_> = self.world.expired.keys().copied().collect();
        assert_eq!(pending, expired, "an expired session either waits or is evicted");
    }

    /// Checks that the number of evictions in any second stays within the general rate limit,
    /// `settings.rate`. The check allows for a short burst, and for one extra session, because all
    /// instances of a session are evicted together.
    fn went_at_the_ordinary_rate(&self) {
        let evicted = &self.world.evicted;
        let heaviest = evicted.iter().map(|(_, gone)| gone.weight()).max().unwrap_or(0);
        let rate = self.world.self_preservation.settings.rate;
        let mut first = 0;
        let mut sum = 0;
        for (at, gone) in evicted {
            sum += gone.weight();
            while evicted[first].0 + 1_000 < *at {
                sum -= evicted[first].1.weight();
                first += 1;
            }
            let most = rate * (1_000 + ORDINARY_BURST_MS + TICK) / 1_000 + heaviest;
            assert!(sum <= most, "{sum} within a second, at {at}");
        }
    }
}

fn expired_of(world: &World, app: &AppName) -> u64 {
    let of = |expired: &ExpiredSession| {
        expired
            .instances_by_app
            .iter()
            .filter(|(of, _)| of == app)
            .map(|(_, count)| count)
            .sum::<u64>()
    };
    world.expired.values().map(of).sum()
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 32, ..ProptestConfig::default() })]

    #[test]
    fn every_expired_session_either_waits_or_is_evicted_and_self_preservation_always_ends(
        actions in prop::collection::vec(action(), 1..30),
    ) {
        let mut any = Any::new();
        actions.into_iter().for_each(|action| any.apply(action));
        any.went_at_the_ordinary_rate();
        any.overrides.clear();
        any.world.self_preservation.set_overrides(BTreeMap::new());
        any.world.down.clear();
        any.world.step = 25 * TICK;
        any.apply(Action::Pass { ms: 20 * MINUTE });
        prop_assert_eq!(any.world.self_preservation.len(), 0, "a session waits forever");
        any.world.pass(3 * MINUTE);
        prop_assert_eq!(any.world.preserved_scopes(), []);
        prop_assert!(any.world.self_preservation.of_apps.is_empty());
        prop_assert!(any.world.marked.is_empty());
    }

    #[test]
    fn a_scope_in_self_preservation_loses_no_more_than_its_rate_allows(
        count in 60..400_u64,
        minutes in 1..14_u64,
        other in 0..10_u64,
    ) {
        let mut world = World::new(&[("pay", 100.max(count)), ("other", 100_000)]);
        world.stop("pay", count);
        world.pass(1_000);
        world.stop("other", other);
        world.tick();
        prop_assert_eq!(world.gone_of("other") as u64, other, "delayed by another app's mass loss");
        world.pass(minutes * MINUTE);
        prop_assume!(!world.preserved_scopes().is_empty());
        let most = count * (minutes * MINUTE + 2_000) / (15 * MINUTE) + 1;
        prop_assert!(world.gone_of("pay") as u64 <= most, "{} were evicted", world.gone_of("pay"));
    }
}
