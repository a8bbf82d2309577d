//! Fetches lists (page by page) and single objects from the API, and prints them as a table, as
//! names or as JSON. With `--watch`, also prints later changes.

use std::collections::{BTreeMap, HashSet};
use std::time::Duration;

use roster_client::{ApiResponse, Call, Client, Code, Error, Item, Revision, Watch, WatchRequest};
use roster_wire::list::Page;
use roster_wire::query::PageParams;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;
use tokio::time::{Instant, sleep, sleep_until};

use crate::commands::target::Target;
use crate::show::output::{
    CommandError, CommandFuture, Output, json_line, note, output_closed, print, print_json,
    print_name,
};
use crate::show::table::Table;
use crate::supervise::shutdown;

/// Number of objects to request per page. Without `--watch`, a command holds only the current page
/// in memory, plus the names of the objects on earlier pages.
const PAGE: usize = 10_000;

/// Maximum number of times that a paginated read starts over from the first page after a node
/// rejects its cursor. See [`Position`].
const RESTARTS_MAX: usize = 3;

/// Debounce interval for `--watch`. After a change, the command waits this long before it fetches
/// the objects again, so that a burst of changes causes only one request.
const CHANGES_DELAY: Duration = Duration::from_millis(200);

/// Delay before a command with `--watch` retries a failed read.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Describes how to fetch and print objects of type `T`: the API request that returns them, and the
/// functions that format them.
pub(super) struct Source<'a, T> {
    pub target: &'a Target,
    /// The request, without the `limit` and `cursor` parameters.
    pub call: Call,
    pub columns: &'a [&'static str],
    pub row: fn(&mut Table, &T),
    pub name: fn(&T) -> String,
}

/// Options shared by all list commands.
#[derive(Clone, Copy, Debug, Default, clap::Args)]
pub(super) struct Paging {
    /// Show at most this many entries [default: all]; cannot be combined with --watch
    #[arg(long, value_name = "COUNT", conflicts_with = "watch", value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,
    #[command(flatten)]
    pub follow: WatchOption,
}

impl Paging {
    fn limit(&self) -> Option<usize> {
        self.limit.map(|limit| usize::try_from(limit).unwrap_or(usize::MAX))
    }
}

/// Options of list commands without filters, such as `roster lock list`.
#[derive(Debug, clap::Args)]
pub(super) struct List {
    #[command(flatten)]
    pub paging: Paging,
    #[command(flatten)]
    pub target: Target,
}

/// The `--watch` option, shared by all commands that can watch for changes.
#[derive(Clone, Copy, Debug, Default, clap::Args)]
pub(super) struct WatchOption {
    /// Keep running and show changes until Ctrl-C
    #[arg(short, long)]
    pub watch: bool,
}

impl<T: Serialize + DeserializeOwned> Source<'_, T> {
    /// Prints a paginated list whose pages have type `P`.
    ///
    /// With `--watch`, the command keeps running and subscribes to the events that `request`
    /// selects. Whenever events arrive, it fetches the list again and prints the objects that have
    /// changed.
    pub async fn show_list<P: Page<Item = T>>(
        self,
        paging: Paging,
        request: WatchRequest,
    ) -> Result<(), CommandError> {
        let decode = |response: &mut ApiResponse, position: &mut Position| {
            self.entries(&position.advance::<P>(response, self.name)?, paging.follow)
        };
        let Self { target, call, columns, .. } = &self;
        Listing { target, call, columns, is_paged: true, decode: &decode }
            .show(paging, request)
            .await
    }

    /// Like [`Self::show_list`], but for a response that contains a single object.
    pub async fn show_object(
        self,
        follow: WatchOption,
        request: WatchRequest,
    ) -> Result<(), CommandError> {
        let decode = |response: &mut ApiResponse, _: &mut Position| {
            self.entries(&[response.json()?], follow)
        };
        let Self { target, call, columns, .. } = &self;
        let paging = Paging { limit: None, follow };
        Listing { target, call, columns, is_paged: false, decode: &decode }
            .show(paging, request)
            .await
    }

    fn entries(
        &self,
        items: &[T],
        WatchOption { watch }: WatchOption,
    ) -> Result<Vec<Entry>, Error> {
        let output = self.target.output;
        let mut table = Table::new(self.columns);
        let entry = |item: &T| {
            if watch || output.is_table() {
                (self.row)(&mut table, item);
            }
            let is_json = watch && output == Output::Json;
            let json = if is_json { json_line(item)? } else { String::new() };
            Ok(Entry { name: (self.name)(item), rows: table.take_rows(), json })
        };
        items.iter().map(entry).collect()
    }
}

/// An object formatted for output: its name, its table rows and its JSON. Fields that the selected
/// output format does not use are left empty.
struct Entry {
    name: String,
    rows: Rows,
    json: String,
}

/// A type-erased [`Source`], so that the printing code is compiled once for all commands.
struct Listing<'a> {
    target: &'a Target,
    call: &'a Call,
    columns: &'a [&'static str],
    is_paged: bool,
    decode: &'a Decode<'a>,
}

type Decode<'a> = dyn Fn(&mut ApiResponse, &mut Position) -> Result<Vec<Entry>, Error> + 'a;

impl Listing<'_> {
    fn show(&self, paging: Paging, request: WatchRequest) -> CommandFuture<'_> {
        Box::pin(self.target.read(async move |client: &Client| {
            if paging.follow.watch {
                self.follow(client, request.clone()).await
            } else {
                self.print(client, paging.limit()).await
            }
        }))
    }

    /// Prints all objects, then keeps watching and prints the objects that change.
    async fn follow(&self, client: &Client, request: WatchRequest) -> Result<(), CommandError> {
        let read = async || {
            let mut all = Vec::new();
            let mut position = Position::new(None);
            while let Some((_, entries)) = self.next(client, &mut position).await? {
                all.extend(entries);
            }
            Ok((all, position.revision))
        };
        let mut table = self.target.table(self.columns);
        let mut shown = BTreeMap::new();
        // Reading a single object fails once it is deleted. Treat that error as an empty list, so
        // that the object's row is shown as deleted.
        let show =
            |now: Result<_, _>| self.show_changes(&mut table, &mut shown, now.unwrap_or_default());
        show_each(client, request, read, show).await
    }

    /// Prints up to `limit` objects, page by page.
    async fn print(&self, client: &Client, limit: Option<usize>) -> Result<(), CommandError> {
        let mut table = self.target.table(self.columns);
        let mut position = Position::new(limit);
        while let Some((response, entries)) = self.next(client, &mut position).await? {
            match self.target.output {
                Output::Json => print_json(&String::from_utf8_lossy(&response.body))?,
                Output::Name => entries.iter().try_for_each(|entry| print_name(&entry.name))?,
                Output::Table | Output::Wide => {
                    entries.into_iter().for_each(|entry| table.add(entry.rows));
                    print_next(&mut table)?;
                }
            }
        }
        Ok(())
    }

    async fn next(
        &self,
        client: &Client,
        position: &mut Position,
    ) -> Result<Option<(ApiResponse, Vec<Entry>)>, Error> {
        let Some(mut response) = position.fetch(client, self.call, self.is_paged).await? else {
            return Ok(None);
        };
        let entries = (self.decode)(&mut response, position)?;
        Ok(Some((response, entries)))
    }

    /// Adds a row for each object that is new, changed or deleted.
    fn show_changes(
        &self,
        table: &mut Table,
        shown: &mut BTreeMap<String, Rows>,
        now: Vec<Entry>,
    ) -> Result<(), CommandError> {
        let mut seen = BTreeMap::new();
        for Entry { name, rows, json } in now {
            if shown.remove(&name).is_none_or(|before| before != rows) {
                match self.target.output {
                    Output::Json => print_json(&json)?,
                    Output::Name => print_name(&name)?,
                    Output::Table | Output::Wide => table.add(rows.clone()),
                }
            }
            seen.insert(name, rows);
        }
        for (name, rows) in std::mem::replace(shown, seen) {
            self.show_gone(table, &name, rows)?;
        }
        // Print the header even if the list is empty.
        if self.target.output.is_table() { print_next(table) } else { Ok(()) }
    }

    fn show_gone(&self, table: &mut Table, name: &str, rows: Rows) -> Result<(), CommandError> {
        match self.target.output {
            Output::Json => print_json(&json!({"name": name, "deleted": true}).to_string()),
            Output::Name => Ok(()),
            Output::Table | Output::Wide => {
                table.add(rows.into_iter().map(|row| mark_deleted(self.columns, row)).collect());
                Ok(())
            }
        }
    }
}

/// Fetches a list page by page, up to `limit` objects in total, and calls the callback `each` for
/// every page. The function `name` returns an object's unique name, which is used to skip
/// duplicates (see [`Position`]). Returns the revision of the first page.
pub(super) async fn each_page<P: Page>(
    client: &Client,
    call: &Call,
    name: fn(&P::Item) -> String,
    limit: Option<usize>,
    mut each: impl FnMut(&ApiResponse, Vec<P::Item>),
) -> Result<Option<Revision>, Error> {
    let mut position = Position::new(limit);
    while let Some(mut response) = position.fetch(client, call, true).await? {
        let items = position.advance::<P>(&mut response, name)?;
        each(&response, items);
    }
    Ok(position.revision)
}

/// Pagination state of a list that is being read.
///
/// A cursor is valid only on the node that issued it. If the client fails over to another node, the
/// list restarts from the first page at a newer revision. Objects that were already seen are then
/// skipped.
#[derive(Default)]
struct Position {
    has_more: bool,
    cursor: Option<String>,
    /// The number of objects still to fetch, or `None` if there is no limit.
    left: Option<usize>,
    /// The names of all objects fetched so far.
    seen: HashSet<String>,
    restarts: usize,
    /// The revision of the first page.
    revision: Option<Revision>,
}

impl Position {
    fn new(limit: Option<usize>) -> Self {
        Self { has_more: true, left: limit, ..Self::default() }
    }

    /// Fetches the next page, or returns `None` if there are no more pages. Call [`Self::advance`]
    /// on each page to record its cursor; otherwise that page is treated as the last one.
    async fn fetch(
        &mut self,
        client: &Client,
        call: &Call,
        is_paged: bool,
    ) -> Result<Option<ApiResponse>, Error> {
        if !std::mem::take(&mut self.has_more) {
            return Ok(None);
        }
        loop {
            // Request only as many objects as `limit` still allows. But if the list has restarted from
            // its first page, request full pages: objects that were already seen are dropped and do
            // not count towards `limit`.
            let size = self.left.filter(|_| self.restarts == 0).unwrap_or(PAGE);
            let page =
                PageParams { limit: Some(size.min(PAGE) as u64), cursor: self.cursor.take() };
            let call = if is_paged { call.clone().params(&page)? } else { call.clone() };
            match client.send(call).await {
                Err(error) if error.is(Code::Compacted) && self.restarts < RESTARTS_MAX => {
                    self.restarts += 1;
                }
                result => {
                    let response = result?;
                    self.revision = self.revision.or(response.revision);
                    return Ok(Some(response));
                }
            }
        }
    }

    /// Advances the position past the page in `response`, and returns the objects that did not
    /// appear on an earlier page.
    ///
    /// Pages can contain duplicates after pagination has restarted from the first page. In that
    /// case, `response` is rewritten to contain only the returned objects.
    fn advance<P: Page>(
        &mut self,
        response: &mut ApiResponse,
        name: fn(&P::Item) -> String,
    ) -> Result<Vec<P::Item>, Error> {
        let mut page: P = response.json()?;
        self.cursor = page.next_cursor().map(str::to_owned);
        page.items_mut().retain(|item| self.seen.insert(name(item)));
        page.items_mut().truncate(self.left.unwrap_or(usize::MAX));
        if self.restarts > 0 {
            response.body = json_line(&page)?.into();
        }
        let items = std::mem::take(page.items_mut());
        self.left = self.left.map(|left| left.saturating_sub(items.len()));
        self.has_more = self.cursor.is_some() && self.left != Some(0);
        Ok(items)
    }
}

/// Sends the read request `call` and prints the response, which is not paginated.
///
/// With `--watch`, also opens the watch described by `request`. Events on that watch cause `call`
/// to be sent again, and the response is printed whenever it changes.
pub(super) async fn show_and_watch(
    target: &Target,
    follow: WatchOption,
    request: WatchRequest,
    call: Call,
    show: &dyn Fn(&ApiResponse) -> Result<(), CommandError>,
) -> Result<(), CommandError> {
    let run = async |client: &Client| {
        if follow.watch {
            show_each_response(target, client, request.clone(), &call, show).await
        } else {
            show(&client.send(call.clone()).await?)
        }
    };
    target.read(run).await
}

/// Prints the response to `call`, and prints it again whenever it changes.
async fn show_each_response(
    target: &Target,
    client: &Client,
    request: WatchRequest,
    call: &Call,
    show: &dyn Fn(&ApiResponse) -> Result<(), CommandError>,
) -> Result<(), CommandError> {
    let read = async || {
        let response = client.send(call.clone()).await?;
        let revision = response.revision;
        Ok((response, revision))
    };
    let mut shown: Option<Result<_, Option<Code>>> = None;
    show_each(client, request, read, |response: Result<ApiResponse, Error>| {
        let now = response.as_ref().map(|response| response.body.clone());
        let now = now.map_err(|error| error.code().cloned());
        if shown.as_ref() == Some(&now) {
            return Ok(());
        }
        let is_first = shown.replace(now).is_none();
        // An error means that the object was deleted. Keep watching: it may be created again.
        let Ok(response) = response.inspect_err(|error| note(&error.to_string())) else {
            return Ok(());
        };
        if !is_first && target.output.is_table() {
            print("")?;
        }
        show(&response)
    })
    .await
}

/// Implements the `--watch` loop: calls `read` and passes the result to `show`, until Ctrl-C. The
/// loop repeats every few seconds, and after each change that matches the watch request. If the
/// object was deleted, `show` receives an error.
async fn show_each<T>(
    client: &Client,
    request: WatchRequest,
    read: impl AsyncFn() -> Result<(T, Option<Revision>), Error>,
    mut show: impl FnMut(Result<T, Error>) -> Result<(), CommandError>,
) -> Result<(), CommandError> {
    shutdown::until_signal(Box::pin(async {
        let (now, from) = read().await?;
        show(Ok(now))?;
        let mut watch = client.watch(WatchRequest { from, restart: true, ..request });
        loop {
            wait_for_change(&mut watch).await?;
            skip_changes(&mut watch).await?;
            let now = loop {
                match read().await {
                    Err(error) if error.is_retryable() => note(&error.to_string()),
                    done => break done,
                }
                sleep(RETRY_DELAY).await;
            };
            match now {
                Ok((now, _)) => show(Ok(now))?,
                Err(error) if is_gone(&error) => show(Err(error))?,
                Err(error) => return Err(error.into()),
            }
        }
    }))
    .await
}

/// Returns a watch request for changes to the given kinds of objects.
pub(super) fn changes_of(kinds: &[&str]) -> WatchRequest {
    let kinds = kinds.iter().map(ToString::to_string).collect();
    WatchRequest { kinds, ..WatchRequest::default() }
}

fn is_gone(error: &Error) -> bool {
    error.code().is_some_and(Code::is_unknown_object)
}

/// The table rows of one object, each a list of cells. An object can have several rows, such as a
/// lock with several holders.
type Rows = Vec<Vec<String>>;

/// Marks a table row as deleted by writing "deleted" in its STATE column. If the table has no STATE
/// column, writes "deleted" in the second column and dashes in all later columns.
fn mark_deleted(columns: &[&str], mut row: Vec<String>) -> Vec<String> {
    let state = columns.iter().position(|name| name.trim_start_matches(['+', '>']) == "STATE");
    if state.is_none() {
        row.iter_mut().skip(1).for_each(|cell| *cell = "-".into());
    }
    if let Some(cell) = row.get_mut(state.unwrap_or(1)) {
        *cell = "deleted".into();
    }
    row
}

/// Prints the rows that have not been printed yet.
pub(super) fn print_next(table: &mut Table) -> Result<(), CommandError> {
    table.next_text().map_or(Ok(()), |text| print(&text))
}

/// Waits until the watch delivers a change or a bookmark. A bookmark is a progress message that the
/// server sends at least every 10 s. Returning on bookmarks makes the caller poll regularly, so
/// that it also notices changes that produce no event, such as a new session.
async fn wait_for_change(watch: &mut Watch) -> Result<(), CommandError> {
    loop {
        match watch.next().await? {
            Item::Bookmark { .. } if output_closed() => return Err(CommandError::OutputClosed),
            Item::Changed(_) | Item::InitialStateEnd { .. } | Item::Bookmark { .. } => {
                return Ok(());
            }
            Item::Interrupted { endpoint, why } => {
                note(&format!("{endpoint}: {why}; reconnecting"));
            }
            _ => {}
        }
    }
}

/// Discards the watch's events for [`CHANGES_DELAY`]. The caller then reads the current state,
/// which includes all of these changes.
async fn skip_changes(watch: &mut Watch) -> Result<(), CommandError> {
    let until = Instant::now() + CHANGES_DELAY;
    loop {
        tokio::select! {
            () = sleep_until(until) => return Ok(()),
            item = watch.next() => drop(item?),
        }
    }
}

#[cfg(test)]
mod tests {
    use roster_wire::list::LockList;
    use roster_wire::lock::LockView;
    use serde_json::Value;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    /// Creates a client for a fake node that sends the given responses in order, one per request.
    async fn client(responses: Vec<(u16, Value)>) -> Client {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("its address");
        tokio::spawn(async move {
            for (status, body) in responses {
                let (mut connection, _) = listener.accept().await.expect("a connection");
                let length = connection.read(&mut [0; 4096]).await.expect("a request");
                assert!(length > 0, "the connection was closed");
                let body = body.to_string();
                let head = "connection: close\r\ncontent-length:";
                let response = format!("HTTP/1.1 {status} \r\n{head} {}\r\n\r\n{body}", body.len());
                connection.write_all(response.as_bytes()).await.expect("sent");
            }
        });
        Client::new(&address.to_string()).expect("a client")
    }

    #[tokio::test]
    async fn a_restarted_list_has_each_object_once() {
        let page = |names: &[&str], next_cursor: Option<&str>| {
            let holding = 0;
            let waiting = 0;
            let revision = Revision(9);
            let lock = |name: &&str| LockView {
                name: (*name).into(),
                holders: Vec::new(),
                holding,
                waiting,
                revision,
            };
            let locks: Vec<_> = names.iter().map(lock).collect();
            (200, json!(LockList::new(locks, next_cursor.map(Into::into), revision)))
        };
        let client = client(vec![
            page(&["a", "c"], Some("c1")),
            (410, json!({"code": "compacted", "outcome": "none", "retryable": false})),
            page(&["a", "b", "c"], Some("c2")),
            page(&["d", "e"], None),
        ])
        .await;
        let call = Call::get("/v1/locks".into());
        let name = |lock: &LockView| lock.name.clone();
        let mut pages = Vec::new();
        each_page::<LockList>(&client, &call, name, Some(4), |response, locks| {
            assert_eq!(response.json::<LockList>().expect("a page").locks, locks);
            pages.push(locks.iter().map(name).collect::<Vec<_>>());
        })
        .await
        .expect("a list");
        assert_eq!(pages, [vec!["a", "c"], vec!["b"], vec!["d"]]);
    }
}
