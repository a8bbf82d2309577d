//! The file in which `roster login` stores a cluster's addresses and a token.

use std::path::{Path, PathBuf};
use std::{env, fs, io};

use roster_client::{Error, with_tls};
use serde::Deserialize;
use serde_json::Value;

use crate::files::{self, FileError, PRIVATE};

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
            Error::Invalid(format!("cannot read {path}: {why}; run `roster login` to rewrite it"))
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
        let requested = with_tls(endpoints);
        addresses(&requested).all(|node| addresses(&self.endpoint).any(|stored| stored == node))
    }

    pub fn write(&self, path: &Path) -> Result<(), FileError> {
        if let Some(dir) = path.parent() {
            files::create_dir(dir)?;
        }
        // Quote each value as a JSON string, which is also a valid TOML string.
        let line = |key: &str, value: &str| format!("{key} = {}\n", Value::from(value));
        let mut text = line("endpoint", &self.endpoint);
        if let Some(file) = &self.ca_file {
            let file = file.to_str().ok_or_else(|| {
                FileError::Write(
                    path.into(),
                    io::Error::other("the path of the CA file is not UTF-8"),
                )
            })?;
            text += &line("ca_file", file);
        }
        text += &line("token", &self.token);
        files::write(path, PRIVATE, &text, true)
    }
}

pub(crate) fn path() -> Option<PathBuf> {
    let home = || env::home_dir().map(|home| home.join(".config"));
    let dir = env::var_os("XDG_CONFIG_HOME").filter(|dir| !dir.is_empty());
    Some(dir.map(PathBuf::from).or_else(home)?.join("roster/login.toml"))
}

/// Splits a comma-separated list of addresses.
pub(super) fn addresses(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(str::trim).filter(|one| !one.is_empty())
}
