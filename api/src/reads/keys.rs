//! Reads of the key-value store that all protocols share.

use roster_registry::catalog::Catalog;
use roster_registry::events::{EventFilter, Kind};
use roster_registry::kv::KeyFilter;
use roster_registry::version::Version;

use crate::error::ApiError;
use crate::reads::background::{INLINE_BYTES_MAX, INLINE_ITEMS_MAX};
use crate::reads::long_poll::Poll;
use crate::state::Api;

/// Returns whether the selected keys are few and small enough to be rendered on a request's own
/// thread.
pub fn are_few_keys(catalog: &Catalog, keys: &KeyFilter) -> bool {
    let sizes = catalog.keys_after(keys, None).map(|(key, entry)| entry.response_bytes(key) as u64);
    !catalog.has_more_keys_than(INLINE_ITEMS_MAX, &keys.range)
        && sizes.sum::<u64>() <= INLINE_BYTES_MAX
}

impl Api {
    /// Waits until one of the selected keys is written or deleted. See [`Self::await_change`].
    pub async fn await_keys(&self, poll: Poll, keys: &KeyFilter) -> Result<(), ApiError> {
        let interest =
            EventFilter { kinds: Kind::Key.into(), keys: Some(keys.clone()), ..Default::default() };
        let newest = self.registry.newest();
        let changed = if newest.catalog.has_more_keys_than(INLINE_ITEMS_MAX, &keys.range) {
            let version = newest.clone();
            let keys = keys.clone();
            self.run_when_free(async move { version.catalog.keys_changed(&keys) }).await?
        } else {
            newest.catalog.keys_changed(keys)
        };
        if changed > poll.index() {
            return Ok(());
        }
        // Only the events after the version that was just examined have to be checked.
        let poll = poll.after(newest.revision());
        drop(newest);
        self.await_change(poll, interest, |_| true, |_: &Version, _| None).await
    }
}
