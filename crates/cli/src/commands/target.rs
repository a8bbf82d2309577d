//! Options shared by all client commands: the cluster to connect to and the output format.

use std::io::{self, IsTerminal};

use clap::ValueEnum;
use roster_client::{ApiResponse, Call, Client, Code, Error};
use roster_wire::query::DryRunParams;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::connect::connection::{Connection, ConnectionOptions};
use crate::connect::probe::is_any_alive;
use crate::show::output::{
    CommandError, CommandFuture, Output, is_unavailable, note, print_response,
};
use crate::show::table::{Table, TableStyle};

#[derive(Debug, clap::Args)]
pub(crate) struct Target {
    #[command(flatten)]
    connection: ConnectionOptions,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Output::Table, value_name = "FORMAT")]
    pub output: Output,
    /// Omit the header line of tables
    #[arg(long)]
    no_headers: bool,
    /// When to use colours; `auto` uses them on a terminal unless NO_COLOR is set
    #[arg(long, value_enum, default_value_t = Colours::Auto, value_name = "WHEN")]
    color: Colours,
}

/// The values of `--color`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Colours {
    Auto,
    Always,
    Never,
}

impl Colours {
    fn wanted(self) -> bool {
        match self {
            Self::Always => true,
            Self::Never => false,
            Self::Auto => {
                let no_color = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
                let dumb = std::env::var_os("TERM").is_some_and(|term| term == "dumb");
                io::stdout().is_terminal() && !no_color && !dumb
            }
        }
    }
}

/// A response formatted for humans, or the error from decoding it.
type Formatted = Result<String, Error>;

impl Target {
    /// Creates an empty table in the requested style.
    pub fn table(&self, columns: &[&'static str]) -> Table {
        Table::with(columns, self.style())
    }

    pub fn style(&self) -> TableStyle {
        let wide = self.output == Output::Wide;
        TableStyle { wide, headers: !self.no_headers, colours: self.color.wanted() }
    }

    pub fn connection(&self) -> Result<Connection, Error> {
        self.connection.connection()
    }

    pub fn client(&self) -> Result<Client, Error> {
        self.connection()?.client()
    }

    /// Sends a request and prints the response in the selected output format. `-o json` prints the
    /// response unchanged, and `-o name` prints the `name` argument. The table formats print the
    /// result of the `text` closure.
    pub fn send<'a, T: DeserializeOwned>(
        &'a self,
        call: Call,
        name: &'a str,
        text: impl FnOnce(T) -> String + 'a,
    ) -> CommandFuture<'a> {
        Box::pin(self.send_boxed(call, name, Box::new(|response| Ok(text(response.json()?)))))
    }

    async fn send_boxed(
        &self,
        call: Call,
        name: &str,
        text: Box<dyn FnOnce(&ApiResponse) -> Formatted + '_>,
    ) -> Result<(), CommandError> {
        let response = self.client()?.send(call).await?;
        print_response(self.output, &response, name, || text(&response))
    }

    /// Like [`Self::send`], but for read-only requests, which can fall back to stale data. See
    /// [`Self::read`].
    pub fn show<'a, T: DeserializeOwned>(
        &'a self,
        call: Call,
        name: &'a str,
        text: impl Fn(T) -> String + 'a,
    ) -> CommandFuture<'a> {
        Box::pin(self.show_boxed(call, name, Box::new(move |response| Ok(text(response.json()?)))))
    }

    async fn show_boxed(
        &self,
        call: Call,
        name: &str,
        text: Box<dyn Fn(&ApiResponse) -> Formatted + '_>,
    ) -> Result<(), CommandError> {
        self.read(async |client| {
            let response = client.send(call.clone()).await?;
            print_response(self.output, &response, name, || text(&response))
        })
        .await
    }

    /// Runs the `show` closure, falling back to stale reads if the cluster is unavailable. The
    /// closure must not change anything, because it may run twice.
    ///
    /// The fallback helps when the cluster has no leader, for example. It requires at least one
    /// running node. A warning is printed before the stale data. The command still exits with the
    /// original error code, so that scripts cannot mistake stale data for current data (invariant
    /// S3).
    pub async fn read(
        &self,
        show: impl AsyncFn(&Client) -> Result<(), CommandError>,
    ) -> Result<(), CommandError> {
        let show = &show;
        self.read_boxed(&|client| Box::pin(async move { show(&client).await })).await
    }

    async fn read_boxed<'a>(
        &self,
        show: &dyn Fn(Client) -> CommandFuture<'a>,
    ) -> Result<(), CommandError> {
        let client = self.client()?;
        let error = match show(client.clone()).await {
            Err(CommandError::Client(e)) if is_unavailable(&e) => e,
            result => return result,
        };
        if !is_any_alive(&self.connection()?).await {
            return Err(error.into());
        }
        note(&error.to_string());
        note("falling back to a node's local state; the output may be stale");
        match show(client.stale()).await {
            Ok(()) | Err(CommandError::OutputClosed | CommandError::AlreadyPrinted(_)) => {}
            Err(CommandError::Client(second)) => note(&second.to_string()),
            Err(other) => return Err(other),
        }
        Err(CommandError::AlreadyPrinted(error))
    }
}

/// Reads an object. Returns `None` if it does not exist.
pub(super) async fn read_optional<T: DeserializeOwned>(
    client: &Client,
    call: Call,
) -> Result<Option<T>, Error> {
    match client.send(call).await {
        Ok(response) => response.json().map(Some),
        Err(error) if error.code().is_some_and(Code::is_unknown_object) => Ok(None),
        Err(error) if error.is(Code::NoRing) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Sends a write as a dry run. Returns the response, and the preview that it must contain.
pub(super) async fn dry_run<T: DeserializeOwned>(
    client: &Client,
    call: Call,
) -> Result<(ApiResponse, T), Error> {
    #[derive(Deserialize)]
    struct Previewed<T> {
        dry_run: T,
    }

    let response = client.send(call.params(&DryRunParams { dry_run: true })?).await?;
    let Previewed { dry_run: preview } = response.json()?;
    Ok((response, preview))
}
