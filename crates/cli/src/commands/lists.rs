//! Prints lists and single objects, page by page, as a table, names or JSON. With `--watch`, also
//! prints their changes.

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
    CommandError, Output, Running, json_line, note, output_closed, print, print_json, print_name,
};
use crate::show::table::Table;
use crate::supervise::shutdown;

/// Number of objects requested per page of a list. At most one page and the names of all objects
/// are held in memory, unless the list is watched.
const PAGE: usize = 10_000;

/// Maximum number of times that a list restarts from its first page because a node rejected the
/// cursor. See [`Position`].
const RESTARTS_MAX: usize = 3;

/// Time to wait after a change before reading again, so that a burst of changes causes only one
/// read.
const CHANGES_DELAY: Duration = Duration::from_millis(200);

/// The delay before a failed read is retried while watching.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The request for a list or object, and how to show objects of the type `T`.
pub(super) struct Source<'a, T> {
    pub target: &'a Target,
    /// The request without limit and cursor.
    pub call: Call,
    pub columns: &'a [&'static str],
    pub row: fn(&mut Table, &T),
    pub name: fn(&T) -> String,
}

/// Options of all list commands.
#[derive(Clone, Copy, Debug, Default, clap::Args)]
pub(super) struct Paging {
    /// Show at most this many entries [default: all]; cannot be combined with --watch
    #[arg(long, value_name = "COUNT", conflicts_with = "watch", value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,
    #[command(flatten)]
    pub follow: Follow,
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

/// Option of all commands that can watch for changes.
#[derive(Clone, Copy, Debug, Default, clap::Args)]
pub(super) struct Follow {
    /// Keep running and show changes until Ctrl-C
    #[arg(short, long)]
    pub watch: bool,
}

impl<T: Serialize + DeserializeOwned> Source<'_, T> {
    /// Prints a list that has pages of the type `P`. With `--watch`, then prints the objects that
    /// change; `request` selects the events that trigger a new read.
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

    /// Like [`Self::show_list`], for a response that is the object itself.
    pub async fn show_object(
        self,
        follow: Follow,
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

    fn entries(&self, items: &[T], Follow { watch }: Follow) -> Result<Vec<Entry>, Error> {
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

/// An object of any type, in the forms that the output needs. The others are empty.
struct Entry {
    name: String,
    rows: Rows,
    json: String,
}

/// A [`Source`] without its type, so that all commands share one copy of the code that shows it.
struct Listing<'a> {
    target: &'a Target,
    call: &'a Call,
    columns: &'a [&'static str],
    is_paged: bool,
    decode: &'a Decode<'a>,
}

type Decode<'a> = dyn Fn(&mut ApiResponse, &mut Position) -> Result<Vec<Entry>, Error> + 'a;

impl Listing<'_> {
    fn show(&self, paging: Paging, request: WatchRequest) -> Running<'_> {
        Box::pin(self.target.read(async move |client: &Client| {
            if paging.follow.watch {
                self.follow(client, request.clone()).await
            } else {
                self.print(client, paging.limit()).await
            }
        }))
    }

    /// Prints the objects, and after each later read those that have changed.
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
        let mut known = BTreeMap::new();
        // Reading a single object fails once it is deleted. Treat that error as an empty list, so
        // that the object's row is shown as deleted.
        let show =
            |now: Result<_, _>| self.show_changes(&mut table, &mut known, now.unwrap_or_default());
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
        known: &mut BTreeMap<String, Rows>,
        now: Vec<Entry>,
    ) -> Result<(), CommandError> {
        let mut seen = BTreeMap::new();
        for Entry { name, rows, json } in now {
            if known.remove(&name).is_none_or(|before| before != rows) {
                match self.target.output {
                    Output::Json => print_json(&json)?,
                    Output::Name => print_name(&name)?,
                    Output::Table | Output::Wide => table.add(rows.clone()),
                }
            }
            seen.insert(name, rows);
        }
        for (name, rows) in std::mem::replace(known, seen) {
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
                table.add(rows.into_iter().map(|row| gone(self.columns, row)).collect());
                Ok(())
            }
        }
    }
}

/// Fetches a list page by page, up to `limit` objects in total, and calls `each` for every page.
/// `name` identifies an object, see [`Position`]. Returns the revision of the first page.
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

/// How far a list has been read.
///
/// A cursor is valid only on the node that issued it. If the client fails over to another node, the
/// list restarts from the first page at a newer revision. Objects that were already seen are then
/// skipped.
#[derive(Default)]
struct Position {
    has_more: bool,
    cursor: Option<String>,
    /// The number of objects that are still wanted; `None` for all.
    left: Option<usize>,
    /// The names of all objects so far.
    seen: HashSet<String>,
    restarts: usize,
    /// The revision of the first page.
    revision: Option<Revision>,
}

impl Position {
    fn new(limit: Option<usize>) -> Self {
        Self { has_more: true, left: limit, ..Self::default() }
    }

    /// Returns the next page. It is the last one unless [`Self::advance`] finds a cursor in it.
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

    /// Returns the new objects of a page, and leaves only those in `response`.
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

/// Shows a response that is not a list. With `--watch`, shows it again whenever it changes.
/// `request` selects the events that trigger a new read.
pub(super) async fn show_and_watch(
    target: &Target,
    follow: Follow,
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

/// Shows the response to `call`, and again whenever it changes.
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

/// Calls `read` and passes the result to `show`. Repeats this every few seconds and after each
/// change that matches the watch `request`, until Ctrl-C. `show` gets an error if the object was
/// deleted.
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
            change(&mut watch).await?;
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

/// Returns a request for the changes of these kinds of objects.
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

/// Marks a table row as that of a deleted object by writing "deleted" in its STATE column. If the
/// table has no such column, writes "deleted" in the second column and dashes in all later ones.
fn gone(columns: &[&str], mut row: Vec<String>) -> Vec<String> {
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

/// Waits for the watch's next change or bookmark (a progress message, sent at least every 10 s).
/// Bookmarks count too, so that the caller reads again regularly and notices changes that have no
/// event, such as a new session.
async fn change(watch: &mut Watch) -> Result<(), CommandError> {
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

    /// Creates a client of a node that gives these answers, one to each request.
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
    async fn a_list_that_starts_again_has_each_object_once() {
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
