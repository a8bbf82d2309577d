//! Pagination of lists, and the cache of encoded instance lists. A cursor pins a version of the
//! state in memory, so that all pages of a list show the same revision.

use std::cell::Cell;
use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use roster_probes::{limit, sometimes};
use roster_registry::access::Readable;
use roster_registry::catalog::{App, Catalog, Instance};
use roster_registry::kv::KeyFilter;
use roster_registry::names::{
    AppName, InstanceId, InstanceKey, InvalidName, NodeId, Revision, ShardId, ShardSetName,
    TokenName,
};
use roster_registry::version::Version;
use roster_wire::assignment::ShardState;
use roster_wire::instance::InstanceView;
use roster_wire::query::{LIMIT_DEFAULT, LIMIT_MAX, LongPageParams, PageParams, ReadParams};
use roster_world::wall_ms;
use serde::{Serialize, Serializer};
use tokio::time::Instant;

use crate::error::{ApiError, Invalid};
use crate::http::access::Subject;
use crate::http::conventions::record_read;
use crate::http::frames::Frames;
use crate::http::response::ApiResponse;
use crate::reads::background::YieldTimer;
use crate::reads::filter::InstanceFilter;
use crate::reads::pinned_versions::{PinnedVersion, PinnedVersions};
use crate::registry::Consistency;
use crate::state::Api;

/// Maximum number of old state versions that are kept in memory for pagination cursors.
///
/// At the limit, the node finds the access token that holds the most versions, and drops that
/// token's least recently used version. Cursors that refer to the dropped version then fail with
/// 410 `compacted`.
const PINS_MAX: usize = 256;

/// Lifetime of a cursor after it was returned or last used.
const PIN_IDLE: Duration = Duration::from_secs(60);

/// Maximum total size in bytes of the cached instance lists. A full cache is emptied, and the next
/// request for each list encodes that list again.
const CACHE_BYTES_MAX: usize = 64 * 1024 * 1024;

/// Approximate overhead of a cache entry in bytes, excluding the app's name and the encoded list.
const ENTRY_BYTES: usize = 128;

/// Limits on one step of an instance search: the maximum number of instances examined, and the
/// maximum duration. Between steps, the search checks for a timeout and may yield to other tasks.
const SEARCH_STEP: usize = 500;
const SEARCH_STEP_TIME: Duration = Duration::from_millis(5);

/// Maximum time spent on one page of a search. After this time, the search returns a partial page
/// with a cursor, so that the client does not time out and queued searches can run.
const SEARCH_TIME: Duration = Duration::from_secs(1);

/// The kind and the query parameters of a list request. A cursor is valid only for a request with
/// the same `ListId` as the request that returned the cursor.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ListId {
    pub kind: &'static str,
    /// The token that requested the list.
    pub caller: Option<TokenName>,
    /// The apps, shard sets and locks that the token may read. Not set if the request is for a
    /// single app or shard set.
    pub readable: Readable,
    pub app: Option<AppName>,
    pub filter: Option<String>,
    pub search: Option<String>,
    pub state: Option<String>,
    pub set: Option<ShardSetName>,
    pub worker: Option<InstanceId>,
    /// Restricts the list to this shard.
    pub shard: Option<ShardId>,
    /// Includes deleted shards.
    pub deleted: bool,
    /// Restricts the list to the shards in this state.
    pub shard_state: Option<ShardState>,
    /// The keys to list.
    pub keys: Option<KeyFilter>,
}

impl ListId {
    pub fn new(kind: &'static str, app: Option<AppName>) -> Self {
        Self { kind, app, ..Self::default() }
    }

    /// Returns the app, shard set or keys that are listed. The caller needs a grant to read them.
    pub fn subject(&self) -> Subject<'_> {
        match (&self.set, &self.app, &self.keys) {
            (Some(set), ..) => set.into(),
            (None, Some(app), _) => app.into(),
            (None, None, Some(keys)) => Subject::Keys(keys),
            (None, None, None) => Subject::Readable(&self.readable),
        }
    }
}

/// The parameters `?limit=`, `?cursor=` and `?after=`.
pub(crate) struct Paging {
    pub limit: usize,
    cursor: Option<String>,
    after: Option<String>,
}

impl Paging {
    pub fn new(PageParams { limit, cursor }: PageParams) -> Result<Self, Invalid> {
        let limit = limit.map_or(Ok(LIMIT_DEFAULT), usize::try_from).ok();
        let limit = limit
            .filter(|limit| (1..=LIMIT_MAX).contains(limit))
            .ok_or_else(|| Invalid::new("limit", format!("must be 1 to {LIMIT_MAX}")))?;
        Ok(Self { limit, cursor, after: None })
    }

    /// Same as [`Self::new`], with pages of [`LIMIT_MAX`] items by default.
    pub fn long(LongPageParams { limit, cursor }: LongPageParams) -> Result<Self, Invalid> {
        Self::new(PageParams { limit: limit.or(Some(LIMIT_MAX as u64)), cursor })
    }

    pub fn cursor(&self) -> Option<&str> {
        self.cursor.as_deref()
    }

    /// Applies the `?after=` parameter, so that the page starts after a given item. The argument is
    /// that item's key, encoded as in a cursor.
    ///
    /// Unlike a cursor, `?after=` does not pin a version of the state. The page is read from the
    /// newest state.
    pub fn start_after(&mut self, line: Option<String>) -> Result<(), Invalid> {
        if line.is_some() && self.cursor.is_some() {
            return Err(Invalid::new("after", "cannot be combined with cursor"));
        }
        self.after = line;
        Ok(())
    }

    /// Fails unless the request is for the first page of a list. Long polls require this. A page
    /// that is requested with a cursor shows a fixed revision, so there would be no change to wait
    /// for.
    pub fn require_first_page(&self) -> Result<(), Invalid> {
        match self.cursor.as_ref().or(self.after.as_ref()) {
            None => Ok(()),
            Some(_) => Err(Invalid::new("index", "can only be used with the first page of a list")),
        }
    }
}

/// A request for one page of a list: the version of the state to read, and the item after which the
/// page starts.
pub(crate) struct Page {
    pub listed: ListId,
    pub version: Arc<Version>,
    pub consistency: Consistency,
    pub limit: usize,
    /// The last item of the previous page.
    pub after: Option<String>,
    pins: Arc<Pins>,
    pin: Option<u64>,
}

impl Page {
    /// Creates the first page of a list. `version` is the snapshot of the state that the page is
    /// read from.
    pub fn new(
        listed: ListId,
        version: Arc<Version>,
        consistency: Consistency,
        paging: Paging,
        pins: Arc<Pins>,
    ) -> Self {
        let Paging { limit, after, .. } = paging;
        Self { listed, version, consistency, limit, after, pins, pin: None }
    }

    pub fn catalog(&self) -> &Catalog {
        &self.version.catalog
    }

    /// Returns whether the caller may see the app, shard set, lock or election called `name` in
    /// this list.
    pub fn shows(&self, name: &str) -> bool {
        self.listed.readable.covers(name)
    }

    /// Parses the key of the item after which this page starts; `None` for the first page.
    pub fn after<N>(
        &self,
        name: impl Fn(String) -> Result<N, InvalidName>,
    ) -> Result<Option<N>, Invalid> {
        self.after.clone().map(name).transpose().map_err(Invalid::name("cursor"))
    }

    /// Returns the cursor for the page after `last`.
    pub fn cursor(&self, last: &str) -> String {
        let number = self.pin.unwrap_or_else(|| self.pins.pin(self));
        self.pins.encode_cursor(number, last)
    }

    /// Returns the cursor for the next page of a search, or `None` if the search reached the end of
    /// the list.
    pub fn cursor_after(&self, matches: &Matches) -> Option<String> {
        matches.continue_after.as_ref().map(|key| self.cursor(&cursor_of_key(key)))
    }

    /// Takes as many items as fit on the page. Returns these items and, if more remain, the cursor
    /// for the next page. The function `name` provides the key of the last item, which is stored in
    /// the cursor.
    pub fn take<T>(
        &self,
        mut items: impl Iterator<Item = T>,
        name: impl Fn(&T) -> &str,
    ) -> (Vec<T>, Option<String>) {
        let taken: Vec<_> = items.by_ref().take(self.limit).collect();
        let last = items.next().and(taken.last());
        let next_cursor = last.map(|last| self.cursor(name(last)));
        (taken, next_cursor)
    }

    /// Builds the JSON response. The closure `list` creates the body from the items, the next
    /// page's cursor and the revision.
    pub fn respond<I: IntoIterator, L: Serialize>(
        &self,
        list: impl FnOnce(Streamed<I>, Option<String>, Revision) -> L,
        items: I,
        next_cursor: Option<String>,
    ) -> ApiResponse {
        ApiResponse::json(&list(
            Streamed(Cell::new(Some(items))),
            next_cursor,
            self.version.revision(),
        ))
    }
}

/// The items of a page, which are produced lazily during serialization. Can be serialized only
/// once.
pub(crate) struct Streamed<I>(Cell<Option<I>>);

impl<I: IntoIterator<Item: Serialize>> Serialize for Streamed<I> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.0.take().into_iter().flatten())
    }
}

/// In-memory snapshots of the registry, used for pagination. All pages of a list are read from one
/// snapshot, so they show the same revision. The snapshots are lost when the node restarts.
pub(crate) struct Pins {
    /// The node's id and start time. Each cursor contains this string, so that the node can reject
    /// cursors that another node issued or that date from before a restart.
    run: String,
    pins: Mutex<PinTable>,
    versions: Arc<PinnedVersions>,
}

#[derive(Default)]
struct PinTable {
    last: u64,
    pins: HashMap<u64, Pinned>,
}

impl PinTable {
    /// Chooses the pin to evict. A pin retains a version of the state while a client pages through
    /// a list. This method finds the token with the most pins, and returns that token's least
    /// recently used pin.
    fn least_needed(&self) -> Option<u64> {
        let mut counts: HashMap<_, usize> = HashMap::new();
        self.pins.values().for_each(|pin| *counts.entry(&pin.listed.caller).or_default() += 1);
        let rank = |pin: &&Pinned| (Reverse(counts[&pin.listed.caller]), pin.used, pin.number);
        self.pins.values().min_by_key(rank).map(|pin| pin.number)
    }
}

#[derive(Clone)]
struct Pinned {
    number: u64,
    listed: ListId,
    version: Arc<PinnedVersion>,
    consistency: Consistency,
    used: Instant,
}

impl Pins {
    pub fn new(node: NodeId, versions: Arc<PinnedVersions>) -> Self {
        Self { run: format!("{node:x}-{:x}", wall_ms()), pins: Mutex::default(), versions }
    }

    /// Returns the page that `cursor` points to. Each cursor keeps a snapshot of the state in
    /// memory, and the page is read from that snapshot.
    pub fn page(
        self: &Arc<Self>,
        listed: ListId,
        cursor: &str,
        limit: usize,
        restart_from: Revision,
    ) -> Result<Page, ApiError> {
        let (pin, after) = self.find(cursor, restart_from)?;
        if pin.listed != listed {
            return Err(Invalid::new("cursor", "belongs to another list").into());
        }
        let Pinned { number, version, consistency, .. } = pin;
        let version = version.get().ok_or_else(|| ApiError::compacted(restart_from))?;
        sometimes!("a list went on at its pinned revision");
        let after = Some(after);
        let pins = self.clone();
        let pin = Some(number);
        Ok(Page { listed, version, consistency, limit, after, pins, pin })
    }

    fn pin(&self, page: &Page) -> u64 {
        let mut table = self.pins.lock();
        let used = Instant::now();
        table.pins.retain(|_, pin| used.duration_since(pin.used) < PIN_IDLE);
        if table.pins.len() >= limit!(PINS_MAX)
            && let Some(number) = table.least_needed()
        {
            table.pins.remove(&number);
        }
        table.last += 1;
        let number = table.last;
        let listed = page.listed.clone();
        let version = self.versions.keep(&page.version);
        let consistency = page.consistency;
        table.pins.insert(number, Pinned { number, listed, version, consistency, used });
        number
    }

    fn encode_cursor(&self, number: u64, last: &str) -> String {
        URL_SAFE_NO_PAD.encode(format!("{}/{number:x}/{last}", self.run))
    }

    fn find(&self, cursor: &str, restart_from: Revision) -> Result<(Pinned, String), ApiError> {
        let (run, number, after) = read_cursor(cursor)
            .ok_or_else(|| Invalid::new("cursor", "is not a cursor returned by Roster"))?;
        let deleted = || ApiError::compacted(restart_from);
        if run != self.run {
            return Err(deleted());
        }
        let mut table = self.pins.lock();
        let pin = table.pins.get_mut(&number).ok_or_else(deleted)?;
        let now = Instant::now();
        if now.duration_since(pin.used) >= PIN_IDLE {
            table.pins.remove(&number);
            return Err(deleted());
        }
        pin.used = now;
        Ok((pin.clone(), after))
    }
}

fn read_cursor(cursor: &str) -> Option<(String, u64, String)> {
    let text = String::from_utf8(URL_SAFE_NO_PAD.decode(cursor).ok()?).ok()?;
    let mut parts = text.splitn(3, '/');
    let run = parts.next()?;
    let number = parts.next()?;
    let after = parts.next()?;
    Some((run.to_owned(), u64::from_str_radix(number, 16).ok()?, after.to_owned()))
}

/// An instance together with its app name and id. Both instance lists and shard lists are built
/// from these items.
type Line<'a> = (&'a AppName, &'a InstanceId, &'a Arc<Instance>);

/// One page of search results. `continue_after` is the instance after which the next page starts,
/// or `None` at the end of the list.
pub(crate) struct Matches {
    pub keys: Vec<InstanceKey>,
    pub continue_after: Option<InstanceKey>,
}

impl Page {
    /// Collects one page of a search, yielding to other tasks regularly. The page has fewer items
    /// than the limit if the time runs out.
    pub async fn matches(&self, wanted: &InstanceFilter) -> Result<Matches, ApiError> {
        self.matches_within(SEARCH_TIME, wanted).await
    }

    async fn matches_within(
        &self,
        time: Duration,
        wanted: &InstanceFilter,
    ) -> Result<Matches, ApiError> {
        let mut timer = YieldTimer::within(time);
        let mut after = self.after.as_deref().map(key_of_cursor).transpose()?;
        let mut keys = Vec::new();
        loop {
            let step = self.step(wanted, after.as_ref(), &mut keys);
            if keys.len() > self.limit {
                keys.truncate(self.limit);
                return Ok(Matches { continue_after: keys.last().cloned(), keys });
            }
            if step.is_none() || timer.maybe_yield().await.is_err() {
                return Ok(Matches { keys, continue_after: step });
            }
            after = step;
        }
    }

    /// Runs one step of a search. Examines a limited number of instances, starting after the key
    /// `after`, and adds the matches to `keys`. Returns the last instance examined, or `None` at
    /// the end of the list.
    fn step(
        &self,
        wanted: &InstanceFilter,
        after: Option<&InstanceKey>,
        keys: &mut Vec<InstanceKey>,
    ) -> Option<InstanceKey> {
        let mut last = None;
        let mut seen = 0;
        let started = Instant::now();
        for (app, id, instance) in lines(self.catalog(), &self.listed, after) {
            let key = InstanceKey::new(app.clone(), id.clone());
            seen += 1;
            let state = self.catalog().state_of(&key).as_str();
            if wanted.is_all() || wanted.matches(app, id, instance, state) {
                keys.push(key.clone());
            }
            last = Some(key);
            let is_step_over = seen == limit!(SEARCH_STEP)
                || (!wanted.is_all() && started.elapsed() > SEARCH_STEP_TIME);
            if is_step_over || keys.len() > self.limit {
                return last;
            }
        }
        drop(last);
        None
    }
}

/// Iterates over instances in key order, starting after the key `after`. If the list request is for
/// one app, only that app's instances are included. Otherwise all apps that the caller may read are
/// included.
fn lines<'a>(
    catalog: &'a Catalog,
    listed: &'a ListId,
    after: Option<&'a InstanceKey>,
) -> impl Iterator<Item = Line<'a>> {
    let app = listed.app.as_ref();
    let first_app = app.or(after.map(|key| &key.app));
    let first = first_app.and_then(|name| catalog.app(name).map(|app| (name, app)));
    let rest = match (app, after) {
        (Some(_), _) => None,
        (None, after) => Some(catalog.apps_after(after.map(|key| &key.app))),
    };
    let after_id = after.map(|key| &key.id);
    let is_shown = |(name, _): &(&AppName, &Arc<App>)| listed.readable.covers(name.as_str());
    let rest = rest.into_iter().flatten().filter(is_shown);
    first
        .filter(is_shown)
        .into_iter()
        .flat_map(move |(name, app)| of_app(name, app, after_id))
        .chain(rest.flat_map(|(name, app)| of_app(name, app, None)))
}

fn of_app<'a>(
    name: &'a AppName,
    app: &'a App,
    after: Option<&InstanceId>,
) -> impl Iterator<Item = Line<'a>> + use<'a> {
    use std::ops::Bound::{Excluded, Unbounded};
    let instances =
        app.instances.range::<_, InstanceId>((after.map_or(Unbounded, Excluded), Unbounded));
    instances.map(move |(id, instance)| (name, id, instance))
}

/// Encodes an instance's key for a cursor. The app's name is prefixed with its length, because any
/// separator character could also occur in a name.
pub(crate) fn cursor_of_key(key: &InstanceKey) -> String {
    format!("{}/{}{}", key.app.as_str().len(), key.app, key.id)
}

pub(crate) fn key_of_cursor(text: &str) -> Result<InstanceKey, Invalid> {
    let parsed = || {
        let (length, rest) = text.split_once('/')?;
        let (app, id) = rest.split_at_checked(length.parse().ok()?)?;
        Some(InstanceKey::new(app.parse().ok()?, id.parse().ok()?))
    };
    parsed().ok_or_else(|| Invalid::new("cursor", "is not a cursor returned by Roster"))
}

/// A function that encodes the instances of an app.
type Encode = dyn Fn(&Catalog, &AppName, &App) -> Bytes + Send + Sync;

/// A cache of each app's complete, encoded instance list. An entry is valid until one of the app's
/// instances changes.
pub struct ListCache {
    encode: Box<Encode>,
    cached: RwLock<CachedLists>,
}

#[derive(Default)]
struct CachedLists {
    bytes: usize,
    lists: HashMap<AppName, CachedList>,
    /// The number of lists after the last call of [`Self::drop_deleted`].
    swept_count: usize,
}

impl CachedLists {
    /// Drops the lists of apps that `catalog` does not have. Does so only each time that the number
    /// of lists has doubled, so that an insertion takes constant time on average.
    fn drop_deleted(&mut self, catalog: &Catalog) {
        if self.lists.len() > 2 * self.swept_count {
            self.lists.retain(|name, _| catalog.app(name).is_some());
            self.bytes = self.lists.iter().map(|(name, list)| list.bytes(name)).sum();
            self.swept_count = self.lists.len();
        }
    }
}

struct CachedList {
    /// The revision at which an instance of the app last changed. A cached list is valid until this
    /// revision changes.
    members_changed: Revision,
    encoded: Bytes,
}

impl CachedList {
    fn bytes(&self, name: &AppName) -> usize {
        ENTRY_BYTES + name.as_str().len() + self.encoded.len()
    }
}

impl ListCache {
    pub fn new(encode: impl Fn(&Catalog, &AppName, &App) -> Bytes + Send + Sync + 'static) -> Self {
        Self { encode: Box::new(encode), cached: RwLock::default() }
    }

    /// Returns the app's encoded instance list if it is cached and up to date.
    pub fn get(&self, name: &AppName, app: &App) -> Option<Bytes> {
        let cached = self.cached.read();
        let cached = cached.lists.get(name)?;
        (cached.members_changed == app.record.members_changed).then(|| cached.encoded.clone())
    }

    /// Returns the encoded list from the cache, or encodes it.
    pub fn encoded(&self, catalog: &Catalog, name: &AppName, app: &App) -> Bytes {
        if let Some(cached) = self.get(name, app) {
            return cached;
        }
        let changed = app.record.members_changed;
        let encoded = (self.encode)(catalog, name, app);
        self.insert(catalog, name, changed, encoded.clone());
        encoded
    }

    fn insert(&self, catalog: &Catalog, name: &AppName, members_changed: Revision, encoded: Bytes) {
        let mut cached = self.cached.write();
        // Another request may have stored a newer list in the meantime.
        if cached.lists.get(name).is_some_and(|list| list.members_changed >= members_changed) {
            return;
        }
        cached.drop_deleted(catalog);
        let size = |list: &CachedList| list.bytes(name);
        let list = CachedList { members_changed, encoded };
        if size(&list) > limit!(CACHE_BYTES_MAX) {
            return;
        }
        if cached.bytes + size(&list) > limit!(CACHE_BYTES_MAX) {
            *cached = CachedLists::default();
        }
        cached.bytes += size(&list);
        if let Some(old) = cached.lists.insert(name.clone(), list) {
            cached.bytes -= size(&old);
        }
    }
}

/// Encodes the instances of an app as a JSON array, for [`list_body`].
pub(crate) fn encode(catalog: &Catalog, name: &AppName, app: &App) -> Bytes {
    let views = app.instances.iter().map(|(id, live)| InstanceView::new(catalog, name, id, live));
    let mut bytes = Vec::new();
    // Encoding cannot fail: the writer is a vector, and all keys are strings.
    let _ = serde_json::Serializer::new(&mut bytes).collect_seq(views);
    // Copy to drop the spare capacity, because the cache accounts only for the list's length.
    Bytes::copy_from_slice(&bytes)
}

/// Builds the JSON body of an `InstanceList` around `encoded`, a cached JSON array produced by
/// [`encode`].
///
/// The array stays in its own buffer, so that all responses share its memory. Serializing with
/// serde would copy the array for each response.
pub(crate) fn list_body(encoded: Bytes, revision: Revision) -> Body {
    let head = Bytes::from_static(br#"{"instances":"#);
    let tail = format!(r#","next_cursor":null,"revision":{revision}}}"#);
    Body::new(Frames::new(vec![head, encoded, tail.into()]))
}

impl Api {
    /// Prepares to read one page of a list. A request with a cursor reads the same version of the
    /// state as the earlier pages. A request without a cursor reads the current state.
    pub(crate) async fn page(
        &self,
        listed: ListId,
        reading: ReadParams,
        paging: Paging,
    ) -> Result<Page, ApiError> {
        let mut listed = ListId { caller: self.registry.caller_name(), ..listed };
        if listed.app.is_none() && listed.set.is_none() && listed.keys.is_none() {
            listed.readable = self.registry.readable()?;
        }
        if let Some(cursor) = paging.cursor() {
            self.registry.authorize(listed.subject())?;
            let restart_from = self.registry.response_header().applied;
            let page = self.pins().page(listed, cursor, paging.limit, restart_from)?;
            record_read(&page.version, page.consistency);
            return Ok(page);
        }
        let version = self.read(listed.subject(), reading).await?;
        Ok(Page::new(listed, version, reading.consistency, paging, self.pins()))
    }

    fn pins(&self) -> Arc<Pins> {
        let versions = self.pinned_versions();
        self.cache_with(|| Pins::new(self.registry.response_header().node, versions))
    }

    /// Returns the cache of encoded instance lists. It stores one list per app, in the format that
    /// [`list_body`] needs.
    pub(crate) fn lists(&self) -> Arc<ListCache> {
        self.cache_with(|| ListCache::new(encode))
    }
}

#[cfg(test)]
mod tests {
    use roster_registry::catalog::At;
    use roster_registry::command::{Command, Condition, Profile, Register, Stamp};

    use super::*;

    /// Creates the first page of a list, in a state with one app that has `instances` instances.
    fn page(instances: usize, limit: usize) -> Page {
        let mut version = Version::default();
        for n in 0..instances {
            let register = Register {
                key: InstanceKey::new(app(), format!("i{n:04}").parse().expect("an id")),
                profile: Profile { weight: 1, ..Profile::default() }.into(),
                session: None,
                ttl_ms: None,
                takeover: false,
                create_app: Some(0),
                condition: Condition::Any,
            };
            let revision = Revision(n as u64 + 1);
            let at = At { revision, term: 1, stamp: Stamp::default() };
            version.catalog.apply(at, Command::Register(register));
        }
        let paging = Paging { limit, cursor: None, after: None };
        let listed = ListId::new("instances", None);
        let pins = Arc::new(Pins::new(1, Arc::new(PinnedVersions::new(u64::MAX))));
        Page::new(listed, Arc::new(version), Consistency::Stale, paging, pins)
    }

    fn app() -> AppName {
        "pay".parse().expect("a name")
    }

    #[test]
    fn the_lists_of_deleted_apps_leave_the_cache() {
        let page = page(1, 1);
        let catalog = page.catalog();
        let live = catalog.app(&app()).expect("it exists");
        let cache = ListCache::new(encode);
        cache.encoded(catalog, &app(), live);
        for number in 0..100 {
            let deleted = format!("preview-{number}").parse().expect("a name");
            cache.insert(catalog, &deleted, Revision(1), Bytes::new());
        }
        assert!(cache.cached.read().lists.len() <= 3);
        assert!(cache.get(&app(), live).is_some());
    }

    #[tokio::test]
    async fn a_search_out_of_time_returns_a_short_page_and_continues_with_the_next() {
        const INSTANCES: usize = 3 * SEARCH_STEP + 7;
        let wanted =
            InstanceFilter::new(Some("id notin (i0000,i0007)"), None).expect("it is understood");
        let mut page = page(INSTANCES, INSTANCES);
        let whole = page.matches(&wanted).await.unwrap_or_else(|_| panic!("it is found"));
        assert_eq!(whole.continue_after, None);
        let mut found = Vec::new();
        let mut pages = 0;
        loop {
            let searched = page.matches_within(Duration::ZERO, &wanted).await;
            let matches = searched.unwrap_or_else(|_| panic!("it is found"));
            found.extend(matches.keys);
            pages += 1;
            let Some(last) = matches.continue_after else { break };
            page.after = Some(cursor_of_key(&last));
        }
        assert_eq!(found, whole.keys);
        assert!(pages > 2, "{pages} pages were enough");
    }
}
