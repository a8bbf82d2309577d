//! `roster login` and `roster logout`: the cluster and the token that commands use by default.

use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};
use std::{env, fs};

use roster_client::{Call, Error, Token, with_tls};
use serde::Deserialize;
use serde_json::Value;

use crate::connection::{CaOptions, Connection};
use crate::files::{self, PRIVATE};
use crate::output::{CommandError, note, print};
use crate::token::caller_text;

#[derive(Debug, clap::Args)]
#[command(after_help = "Example: roster login https://a.example:7400 --ca-file ca.crt")]
pub struct LoginCommand {
    /// API addresses of the nodes, https://HOST:PORT,…
    #[arg(value_name = "ADDRESSES")]
    endpoint: String,
    #[command(flatten)]
    ca: CaOptions,
}

/// The contents of `login.toml`: the cluster and token that `roster login` stored.
#[derive(Debug, Deserialize)]
pub(crate) struct Login {
    pub endpoint: String,
    pub ca_file: Option<PathBuf>,
    pub token: String,
}

impl Login {
    /// Reads `login.toml`; `None` if it does not exist.
    pub fn read() -> Result<Option<Self>, Error> {
        let Some(path) = path() else { return Ok(None) };
        let problem = |why: &dyn std::fmt::Display| {
            let path = path.display();
            Error::Invalid(format!("cannot read {path}: {why}; `roster login` writes it anew"))
        };
        match fs::read_to_string(&path) {
            Ok(text) => toml::from_str(&text).map(Some).map_err(|e| problem(&e.message())),
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(e) => Err(problem(&e)),
        }
    }

    /// Returns true if every address in `endpoints` is one of the stored addresses. Addresses
    /// without a scheme count as `https://`, as they do for `roster login`.
    pub fn is_for(&self, endpoints: &str) -> bool {
        let known = Connection::open(self.endpoint.clone()).nodes();
        Connection::open(with_tls(endpoints)).nodes().iter().all(|node| known.contains(node))
    }

    fn write(&self, path: &Path) -> Result<(), String> {
        if let Some(folder) = path.parent() {
            files::create_folder(folder)?;
        }
        // Quote each value as a JSON string, which is also a valid TOML string.
        let line = |key: &str, value: &str| format!("{key} = {}\n", Value::from(value));
        let mut text = line("endpoint", &self.endpoint);
        if let Some(file) = &self.ca_file {
            let file = file.to_str().ok_or("the path of the CA file is not UTF-8")?;
            text += &line("ca_file", file);
        }
        text += &line("token", &self.token);
        files::write(path, PRIVATE, &text, true)
    }
}

fn path() -> Option<PathBuf> {
    let home = || env::home_dir().map(|home| home.join(".config"));
    let folder = env::var_os("XDG_CONFIG_HOME").filter(|folder| !folder.is_empty());
    Some(folder.map(PathBuf::from).or_else(home)?.join("roster/login.toml"))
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
        let answer = connection.client()?.send(Call::get("/v1/whoami".into())).await?;
        let caller = answer.json()?;
        Login { endpoint: endpoint.clone(), ca_file, token }.write(&path)?;
        note(&format!("commands now use {endpoint} with the token in {}", path.display()));
        print(&caller_text(&caller))
    }
}

/// Reads the token from the terminal without showing it, or from standard input.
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
    match fs::remove_file(&path) {
        Ok(()) => print(&format!("{} is deleted; the token is still valid", path.display())),
        Err(e) if e.kind() == io::ErrorKind::NotFound => print("no login is stored"),
        Err(e) => Err(format!("cannot delete {}: {e}", path.display()).into()),
    }
}
