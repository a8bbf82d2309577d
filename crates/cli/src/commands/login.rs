//! `roster login` and `roster logout`: store and delete the default cluster addresses and token.

use std::fs;
use std::io::{self, IsTerminal};

use roster_client::{Call, Token, with_tls};

use crate::commands::token::caller_text;
use crate::connect::connection::{CaOptions, Connection};
use crate::connect::login_file::{Login, path};
use crate::files::rename_to_old;
use crate::show::output::{CommandError, note, print};

#[derive(Debug, clap::Args)]
#[command(after_help = "Example: roster login https://a.example:7400 --ca-file ca.crt")]
pub struct LoginCommand {
    /// Comma-separated API addresses of the nodes, each as https://HOST:PORT
    #[arg(value_name = "ADDRESSES")]
    endpoint: String,
    #[command(flatten)]
    ca: CaOptions,
}

impl LoginCommand {
    pub async fn run(self) -> Result<(), CommandError> {
        let endpoint = with_tls(&self.endpoint);
        let ca_file = self.ca.file().map(std::path::absolute).transpose()?;
        let path = path().ok_or_else(|| "HOME is not set".to_owned())?;
        let token = read_token()?;
        let connection = Connection {
            endpoints: endpoint.clone(),
            is_default: false,
            ca_file: ca_file.clone(),
            token: Some(Token::Text(token.clone())),
        };
        // A stale read, so that an operator can also log in while the cluster has no leader.
        let response = connection.client()?.stale().send(Call::get("/v1/whoami".into())).await?;
        let caller = response.json()?;
        // The file may have the only copy of a token for another cluster.
        let is_for_same_cluster = matches!(Login::read(), Ok(Some(old)) if old.is_for(&endpoint));
        if !is_for_same_cluster && let Some(old) = rename_to_old(&path) {
            note(&format!("the previous login was moved to {}", old.display()));
        }
        Login { endpoint: endpoint.clone(), ca_file, token }.write(&path)?;
        note(&format!("commands now use {endpoint} with the token in {}", path.display()));
        print(&caller_text(&caller))
    }
}

/// Reads the token from the terminal without echoing it, or from standard input.
fn read_token() -> Result<String, CommandError> {
    let token = if io::stdin().is_terminal() {
        rpassword::prompt_password("Token: ")?
    } else {
        io::read_to_string(io::stdin())?
    };
    Ok(token.trim().to_owned())
}

/// Deletes `login.toml`, which `roster login` wrote.
pub(crate) fn log_out() -> Result<(), CommandError> {
    let path = path().ok_or_else(|| "HOME is not set".to_owned())?;
    let old = path.with_extension("toml.old");
    if old.exists() {
        note(&format!("{} has an earlier login, and is kept", old.display()));
    }
    match fs::remove_file(&path) {
        Ok(()) => print(&format!("{} was deleted; the token is still valid", path.display())),
        Err(e) if e.kind() == io::ErrorKind::NotFound => print("no login is stored"),
        Err(e) => Err(format!("cannot delete {}: {e}", path.display()).into()),
    }
}
