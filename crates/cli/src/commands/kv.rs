//! `roster kv`: the key-value store.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, IsTerminal, Read, Write};
use std::path::{Path, PathBuf};

use futures::{StreamExt, stream};
use roster_client::{Call, Client, Error, Revision, WatchRequest, path};
use roster_registry::limits::VALUE_BYTES_MAX;
use roster_registry::names::KeyName;
use roster_wire::kv::{KeyChanged, KeyValueView, KeysDeleted};
use roster_wire::list::KeyList;
use roster_wire::query::{KeyListParams, KeyPrefixParams, PutKeyParams};
use roster_wire::scalar::Base64;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::commands::app::conditional;
use crate::commands::lists::{Paging, Source, WatchOption, changes_of, each_page};
use crate::commands::target::Target;
use crate::connect::connection::ConnectionOptions;
use crate::show::escape::escaped;
use crate::show::output::{
    CommandError, Output, confirm, counted, counted_names, escaped_by_line, note, print,
    print_json, print_name,
};
use crate::show::table::{Table, or_dash};

const COLUMNS: &[&str] = &["KEY", ">SIZE", "SESSION", "+>FLAGS", "+BY", "CHANGED", ">REVISION"];

/// Number of writes that an import has in flight.
const IMPORT_CONCURRENCY: usize = 16;

#[derive(Debug, clap::Args)]
pub struct Kv {
    #[command(subcommand)]
    what: KvCommand,
}

#[derive(Debug, clap::Subcommand)]
enum KvCommand {
    /// Print the value of a key
    ///
    /// The value is written as it is, without a line break. On a terminal, control characters are
    /// escaped.
    #[command(after_help = "Example: roster kv get pay/timeout")]
    Get(Get),
    /// Show the size, revision and holder of a key
    #[command(after_help = "Example: roster kv show pay/timeout")]
    Show(Show),
    /// List the keys that begin with a prefix, without their values
    #[command(visible_alias = "ls", after_help = "Example: roster kv list pay/")]
    List(List),
    /// Create or replace a key
    #[command(after_help = "Example: roster kv put pay/timeout 30s")]
    Put(Put),
    /// Delete a key, or all keys that begin with a prefix
    #[command(after_help = "Example: roster kv delete --prefix pay/")]
    Delete(Delete),
    /// Print keys and values as JSON, in the format of `consul kv export`
    #[command(after_help = "Example: roster kv export pay/ > pay.json")]
    Export(Export),
    /// Write the keys in a file from `roster kv export` or `consul kv export`
    ///
    /// The whole file is checked first. Existing keys are replaced, and other keys stay. An import is
    /// not atomic; if it fails halfway, run it again.
    #[command(after_help = "Example: consul kv export | roster kv import")]
    Import(Import),
}

#[derive(Debug, clap::Args)]
struct Get {
    /// Name of the key
    key: KeyName,
    #[command(flatten)]
    target: Target,
}

#[derive(Debug, clap::Args)]
struct Show {
    /// Name of the key
    key: KeyName,
    #[command(flatten)]
    follow: WatchOption,
    #[command(flatten)]
    target: Target,
}

#[derive(Debug, clap::Args)]
struct List {
    /// Beginning of the names [default: all keys]
    prefix: Option<String>,
    #[command(flatten)]
    paging: Paging,
    #[command(flatten)]
    target: Target,
}

#[derive(Debug, clap::Args)]
struct Put {
    /// Name of the key
    key: KeyName,
    /// The value, or - for standard input. Other users of this machine can see arguments, so do not
    /// pass secrets here
    #[arg(required_unless_present = "file", allow_negative_numbers = true)]
    value: Option<String>,
    /// File with the value, at most 512 KiB, or - for standard input
    #[arg(long, value_name = "FILE", conflicts_with = "value")]
    file: Option<PathBuf>,
    /// Number to store with the value [default: 0]
    #[arg(long, value_name = "NUMBER")]
    flags: Option<u64>,
    /// Fail if the key already exists
    #[arg(long, conflicts_with = "if_revision")]
    create_only: bool,
    /// Fail unless the key was last changed at this revision, as shown by `roster kv show`
    #[arg(long, value_name = "REVISION")]
    if_revision: Option<Revision>,
    #[command(flatten)]
    target: Target,
}

#[derive(Debug, clap::Args)]
struct Delete {
    /// Name of the key
    #[arg(required_unless_present = "prefix")]
    key: Option<KeyName>,
    /// Delete all keys that begin with this text. The command asks first
    #[arg(long, value_name = "TEXT", conflicts_with_all = ["key", "if_revision"])]
    prefix: Option<KeyName>,
    /// Fail unless the key was last changed at this revision, as shown by `roster kv show`
    #[arg(long, value_name = "REVISION")]
    if_revision: Option<Revision>,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    target: Target,
}

#[derive(Debug, clap::Args)]
struct Export {
    /// Beginning of the names [default: all keys that the token may read]
    prefix: Option<String>,
    #[command(flatten)]
    connection: ConnectionOptions,
}

#[derive(Debug, clap::Args)]
struct Import {
    /// JSON file, or - for standard input
    #[arg(default_value = "-")]
    file: PathBuf,
    /// Put this text before the name of each key
    #[arg(long, default_value = "", value_name = "TEXT", hide_default_value = true)]
    prefix: String,
    #[command(flatten)]
    target: Target,
}

/// A key in the format of `consul kv export`.
#[derive(Serialize, Deserialize)]
struct Exported {
    key: String,
    #[serde(default)]
    flags: u64,
    value: Base64,
}

impl Kv {
    pub async fn run(self) -> Result<(), CommandError> {
        match self.what {
            KvCommand::Get(get) => get.run().await,
            KvCommand::Show(Show { key, follow, target }) => {
                let source = source(&target, Call::get(key_path(&key)?));
                let changes = WatchRequest { key: Some(key.to_string()), ..changes_of(&["key"]) };
                source.show_object(follow, changes).await
            }
            KvCommand::List(List { prefix, paging, target }) => {
                let source = source(&target, list_call(prefix.as_deref(), false)?);
                let changes = WatchRequest { key_prefix: prefix, ..changes_of(&["key"]) };
                source.show_list::<KeyList>(paging, changes).await
            }
            KvCommand::Put(put) => put.run().await,
            KvCommand::Delete(delete) => delete.run().await,
            KvCommand::Export(export) => export.run().await,
            KvCommand::Import(import) => import.run().await,
        }
    }
}

fn key_path(key: &KeyName) -> Result<String, Error> {
    path(&["v1", "keys", key.as_str()])
}

fn list_call(prefix: Option<&str>, has_values: bool) -> Result<Call, Error> {
    let params = KeyListParams { prefix: prefix.map(Into::into), values: Some(has_values) };
    Call::get("/v1/keys".into()).params(&params)
}

fn put_call(key: &KeyName, value: Vec<u8>, flags: Option<u64>) -> Result<Call, Error> {
    if value.len() > VALUE_BYTES_MAX {
        return Err(Error::Invalid(format!(
            "the value of key {key:?} exceeds the limit of {VALUE_BYTES_MAX} bytes"
        )));
    }
    let params = PutKeyParams { flags, ..PutKeyParams::default() };
    Ok(Call::put(key_path(key)?).params(&params)?.bytes(value.into()))
}

fn source(target: &Target, call: Call) -> Source<'_, KeyValueView> {
    Source { target, call, columns: COLUMNS, row, name }
}

fn name(view: &KeyValueView) -> String {
    view.key.clone()
}

fn row(table: &mut Table, view: &KeyValueView) {
    let KeyValueView { key, size, session, flags, by, changed_at, revision, .. } = view;
    table.row(&[
        key,
        size,
        &or_dash(session.as_ref()),
        flags,
        &or_dash(by.as_ref()),
        changed_at,
        revision,
    ]);
}

/// Reads up to `limit` bytes of a file, or of standard input for `-`.
fn read_file(file: &Path, limit: u64) -> Result<Vec<u8>, Error> {
    let mut bytes = Vec::new();
    let read = if file.as_os_str() == "-" {
        io::stdin().lock().take(limit).read_to_end(&mut bytes)
    } else {
        File::open(file).and_then(|opened| opened.take(limit).read_to_end(&mut bytes))
    };
    read.map_err(|why| Error::Invalid(format!("cannot read {}: {why}", file.display())))?;
    Ok(bytes)
}

impl Get {
    async fn run(self) -> Result<(), CommandError> {
        let show = async |client: &Client| {
            let response = client.send(Call::get(key_path(&self.key)?)).await?;
            match self.target.output {
                Output::Json => print_json(&String::from_utf8_lossy(&response.body)),
                Output::Name => print_name(self.key.as_str()),
                Output::Table | Output::Wide => {
                    print_value(&response.json::<KeyValueView>()?.value.unwrap_or_default().0)
                }
            }
        };
        self.target.read(show).await
    }
}

fn print_value(value: &[u8]) -> Result<(), CommandError> {
    let mut out = io::stdout();
    if out.is_terminal() {
        return print(&escaped_by_line(&String::from_utf8_lossy(value)));
    }
    out.write_all(value)?;
    Ok(out.flush()?)
}

impl Put {
    async fn run(self) -> Result<(), CommandError> {
        let value = match self.value {
            Some(value) if value != "-" => value.into(),
            _ => read_file(&self.file.unwrap_or("-".into()), VALUE_BYTES_MAX as u64 + 1)?,
        };
        let call = conditional(
            put_call(&self.key, value, self.flags)?,
            self.create_only,
            self.if_revision,
        );
        let text = |KeyChanged { key, revision, .. }| {
            format!("key {} was written at revision {revision}", escaped(&key))
        };
        self.target.send(call, self.key.as_str(), text).await
    }
}

impl Delete {
    async fn run(self) -> Result<(), CommandError> {
        let Some(key) = &self.key else { return self.delete_prefix().await };
        let call = conditional(Call::delete(key_path(key)?), false, self.if_revision);
        let text = |KeyChanged { key, revision, .. }| {
            format!("key {} was deleted at revision {revision}", escaped(&key))
        };
        self.target.send(call, key.as_str(), text).await
    }

    async fn delete_prefix(&self) -> Result<(), CommandError> {
        let prefix = self.prefix.as_ref().map_or("", KeyName::as_str);
        if !self.yes {
            let mut names = Vec::new();
            let add =
                |_: &_, page: Vec<KeyValueView>| names.extend(page.into_iter().map(|it| it.key));
            each_page::<KeyList>(
                &self.target.client()?,
                &list_call(Some(prefix), false)?,
                name,
                None,
                add,
            )
            .await?;
            if let Some(keys) = counted_names(names.len(), "key", &names) {
                confirm(false, &format!("delete {keys}"))?;
            }
        }
        let call = Call::delete("/v1/keys".into())
            .params(&KeyPrefixParams { prefix: self.prefix.clone() })?;
        let text = |KeysDeleted { deleted, revision }| {
            format!("deleted {} at revision {revision}", counted(deleted as usize, "key"))
        };
        self.target.send(call, prefix, text).await
    }
}

impl Export {
    async fn run(self) -> Result<(), CommandError> {
        let client = self.connection.connection()?.client()?;
        let exported = |it: KeyValueView| Exported {
            key: it.key,
            flags: it.flags.0,
            value: it.value.unwrap_or_default(),
        };
        let mut all = Vec::new();
        let add = |_: &_, page: Vec<KeyValueView>| all.extend(page.into_iter().map(exported));
        each_page::<KeyList>(&client, &list_call(self.prefix.as_deref(), true)?, name, None, add)
            .await?;
        print(&serde_json::to_string_pretty(&all).map_err(CommandError::failed)?)
    }
}

impl Import {
    async fn run(self) -> Result<(), CommandError> {
        let calls = self.read_calls()?;
        let count = calls.len();
        let client = self.target.client()?;
        let mut writes = stream::iter(calls.into_values())
            .map(|call| client.send(call))
            .buffered(IMPORT_CONCURRENCY);
        let mut written = 0;
        while let Some(result) = writes.next().await {
            result.inspect_err(|_| {
                note(&format!(
                    "the import stopped after at least {written} of {count} keys; it is safe to run \
                     it again"
                ));
            })?;
            written += 1;
        }
        match self.target.output {
            Output::Json => print_json(&json!({"imported": count}).to_string()),
            Output::Name => Ok(()),
            Output::Table | Output::Wide => print(&format!("imported {}", counted(count, "key"))),
        }
    }

    /// Returns the write for each key in the file. If a key appears twice, its last value counts.
    fn read_calls(&self) -> Result<BTreeMap<KeyName, Call>, Error> {
        let file = self.file.display();
        // The parser's message may quote a value.
        let all: Vec<Exported> = serde_json::from_slice(&read_file(&self.file, u64::MAX)?).map_err(|why| {
            Error::Invalid(format!(
                "{file} is not an export at line {}, column {}; expected a list of objects with key, flags and a value in base64",
                why.line(), why.column()
            ))
        })?;
        let call = |Exported { key, flags, value }| {
            let key = format!("{}{key}", self.prefix);
            let key = KeyName::new(&key)
                .map_err(|why| Error::Invalid(format!("{file}: the key {key:?} {why}")))?;
            let call = put_call(&key, value.0, Some(flags))?;
            Ok((key, call))
        };
        all.into_iter().map(call).collect()
    }
}
