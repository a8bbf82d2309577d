//! Follows the shards that are assigned to a worker: reads their list once, and then applies the
//! changes from a watch. So a change costs what it moves, and a silent node is left within 2 s.

use roster_types::names::{Incarnation, Revision};
use roster_wire::assignment::{HeldShard, WorkerView};
use roster_wire::error::Code;
use roster_wire::event::Action;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::error::Error;
use crate::event::Event;
use crate::new_subscriber_id;
use crate::shards::ShardSetClient;
use crate::watch::{Item, WatchRequest};

/// Sends the worker's assignment to `views` whenever it changes. `incarnation` identifies the
/// worker's current registration. Runs until this future is dropped.
pub(super) async fn follow(
    set: ShardSetClient,
    incarnation: Incarnation,
    views: watch::Sender<Option<WorkerView>>,
) {
    let mut backoff = set.backoff();
    loop {
        let result = match set.read(incarnation).await {
            Ok((view, revision)) => {
                set.set_error(None);
                views.send_replace(Some(view));
                tokio::select! {
                    biased;
                    result = apply_changes(&set, revision, &views, || backoff.reset()) => result,
                    // Only the list tells whether an operator has raised `prepare_timeout`.
                    () = set.has_failed.notified() => Ok(()),
                }
            }
            Err(error) => Err(error),
        };
        let error = result.err();
        if error.as_ref().is_some_and(is_no_worker) {
            clear(&views);
        }
        let pause = backoff.next(error.as_ref().and_then(Error::retry_after));
        set.set_error(error);
        sleep(pause).await;
    }
}

/// Applies the changes after `revision`. Returns when the list has to be read again.
async fn apply_changes(
    set: &ShardSetClient,
    revision: Revision,
    views: &watch::Sender<Option<WorkerView>>,
    mut on_progress: impl FnMut(),
) -> Result<(), Error> {
    // The request names no kinds, because older nodes do not know the kind `handover`.
    let request = WatchRequest {
        apps: vec![set.app.clone()],
        id: Some(set.id.clone()),
        from: Some(revision),
        subscriber: Some(new_subscriber_id()),
        ..WatchRequest::default()
    };
    let mut watch = set.client.watch_as(request, true);
    let mut events = Vec::new();
    loop {
        match watch.next().await {
            // Later assignments belong to another registration with this id.
            Ok(Item::Changed(event))
                if event.kind == "instance" && event.action == Action::Delete =>
            {
                clear(views);
                return Ok(());
            }
            Ok(Item::Changed(event)) => {
                let is_last = !event.more;
                if event.set.as_ref() == Some(&set.name) {
                    events.push(event);
                }
                if is_last && !events.is_empty() {
                    views.send_modify(|view| {
                        let Some(view) = view else { return };
                        events.drain(..).for_each(|event| apply(view, &event));
                    });
                }
            }
            Ok(Item::Bookmark { .. }) => on_progress(),
            Ok(Item::Interrupted { endpoint, why }) => {
                let detail =
                    format!("the watch of the shards at {endpoint} was interrupted: {why}");
                set.set_error(Some(Error::Background(detail)));
            }
            Ok(Item::Resumed { .. }) => set.set_error(None),
            Ok(_) => {}
            Err(Error::Compacted { .. } | Error::TooLarge { .. }) => return Ok(()),
            Err(error) => return Err(error),
        }
    }
}

/// Applies an event to the list that it belongs to. Both lists are sorted by shard.
fn apply(view: &mut WorkerView, event: &Event) {
    let list = match event.kind.as_str() {
        "worker" => &mut view.shards,
        "handover" => &mut view.incoming,
        _ => return,
    };
    let Some(shard) = &event.shard else { return };
    let position = list.binary_search_by(|held| held.shard.cmp(shard));
    match (event.value_as::<HeldShard>(), position) {
        (Some(held), Ok(index)) => list[index] = held,
        (Some(held), Err(index)) => list.insert(index, held),
        (None, Ok(index)) => drop(list.remove(index)),
        (None, Err(_)) => {}
    }
}

fn clear(views: &watch::Sender<Option<WorkerView>>) {
    views.send_modify(|view| {
        if let Some(view) = view {
            view.shards.clear();
            view.incoming.clear();
        }
    });
}

/// Returns whether an error means that this worker holds no shards, because its registration has
/// ended or the shard set was deleted.
fn is_no_worker(error: &Error) -> bool {
    matches!(
        error.code(),
        Some(
            Code::UnknownInstance
                | Code::UnknownApp
                | Code::UnknownShardSet
                | Code::StaleIncarnation
        )
    )
}
