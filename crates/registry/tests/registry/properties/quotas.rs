//! Checks that for any sequence of commands, each token is charged for what it stores and stays
//! within its quotas.

use proptest::prelude::*;
use roster_registry::access::{Author, Digest, Grants};
use roster_registry::catalog::{At, Catalog};
use roster_registry::command::{Command, Condition, DeleteToken, OverrideState, PutToken};
use roster_registry::names::{Revision, TokenName};
use roster_registry::quota::Quota;

use super::actions::{World, actions};
use super::reopened;

const OBJECTS: u64 = 4;

fn teams() -> [TokenName; 2] {
    ["a", "b"].map(|name| name.parse().expect("a name"))
}

fn create(catalog: &mut Catalog, name: TokenName) {
    let token = PutToken {
        name,
        grants: Grants::default(),
        quotas: [(Quota::Objects, OBJECTS)].into(),
        note: "".into(),
        secret: Some(Digest([1; 32])),
        expires_in_ms: None,
        overlap_ms: 0,
        condition: Condition::Any,
    };
    catalog.apply(At::default(), Command::PutToken(token)).0.result.expect("it is created");
}

fn drains_of(catalog: &Catalog, name: &TokenName) -> u64 {
    let drains =
        catalog.overrides_after(None).filter(|(_, it)| it.state == OverrideState::Draining);
    drains.filter(|(_, it)| it.token.as_ref() == Some(name)).count() as u64
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

    #[test]
    fn tokens_stay_within_their_quotas_and_their_sessions_end_with_them(
        actions in actions(120),
        authors in prop::collection::vec(0..2_usize, 120),
    ) {
        let mut world = World::default();
        teams().into_iter().for_each(|name| create(&mut world.catalog, name));
        let mut at = At::default();
        for (action, team) in actions.iter().zip(authors) {
            let step = world.step(action);
            let author = Author { name: teams()[team].clone(), known_at: Revision(0) };
            world.catalog.apply_by(step.at, step.command, Some(&author));
            at = At { revision: Revision(step.at.revision.0 + 1), ..step.at };
            prop_assert_eq!(world.catalog.verify(), Ok(()));
            for name in teams() {
                // The last command may create an app together with the object in it. Drains are
                // always allowed.
                let allowed = OBJECTS + 1 + drains_of(&world.catalog, &name);
                prop_assert!(world.catalog.usage_of(&name).objects <= allowed, "{}", name);
            }
        }
        let catalog = &mut world.catalog;
        let [name, other] = teams();
        prop_assert_eq!(reopened(catalog).usage_of(&name), catalog.usage_of(&name));

        let sessions_of = |catalog: &Catalog, name: &TokenName| {
            catalog.sessions().filter(|(_, known)| known.token.as_ref() == Some(name)).count()
        };
        let others = sessions_of(catalog, &other);
        catalog.apply(at, Command::DeleteToken(DeleteToken { name, condition: Condition::Any, delete_persistent: false }));
        prop_assert_eq!((catalog.session_count(), sessions_of(catalog, &other)), (others, others));
        prop_assert_eq!(catalog.verify(), Ok(()));
    }
}
