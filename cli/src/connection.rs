//! The connection of a command to its cluster: the addresses of the nodes, their CA and the token.

use std::env;
use std::path::PathBuf;

use roster_client::{Client, Error, Options, Token};

use crate::login::Login;

/// The API addresses of the nodes that `roster dev` starts by default.
const DEV_ENDPOINTS: &str = "127.0.0.1:7401,127.0.0.1:7402,127.0.0.1:7403";

/// The variables for the token. There are no flags for it, since other users of the machine can
/// read the arguments of a process.
const TOKEN_FILE: &str = "ROSTER_TOKEN_FILE";
const TOKEN: &str = "ROSTER_TOKEN";

#[derive(Clone, Debug, clap::Args)]
pub struct ConnectionOptions {
    /// API addresses of the nodes, HOST:PORT,… or https://HOST:PORT,…; if one does not answer, the
    /// next is tried. `roster serve` listens on port 7400 [env: ROSTER_ENDPOINT] [default: the
    /// cluster of `roster login`, else that of `roster dev`]. On a node's machine,
    /// ROSTER_DATA_DIR is enough: without a token and this option, commands use the admin socket
    /// in that folder, with all rights
    #[arg(long, value_name = "LIST")]
    endpoint: Option<String>,
    #[command(flatten)]
    ca: CaOptions,
}

#[derive(Clone, Debug, clap::Args)]
pub struct CaOptions {
    /// PEM file with the CA that issued the nodes' certificates [env: ROSTER_CA_FILE] [default: the
    /// CAs of the system]
    #[arg(long, value_name = "FILE")]
    ca_file: Option<PathBuf>,
}

impl CaOptions {
    pub fn file(&self) -> Option<PathBuf> {
        self.ca_file.clone().or_else(|| variable("ROSTER_CA_FILE").map(PathBuf::from))
    }
}

/// Returns the value of an environment variable unless it is empty.
fn variable(name: &str) -> Option<String> {
    env::var(name).ok().filter(|value| !value.is_empty())
}

impl ConnectionOptions {
    /// Returns the connection that flags, variables and `roster login` describe. If the environment
    /// has the settings of a node on this machine, and neither `--endpoint` nor a token is given,
    /// this is the node's admin socket, which needs no token.
    ///
    /// # Errors
    /// The file of `roster login` cannot be read.
    pub fn connection(&self) -> Result<Connection, Error> {
        let token = match (variable(TOKEN_FILE), variable(TOKEN)) {
            (Some(file), _) => Some(Token::File(file.into())),
            (None, Some(text)) => Some(Token::Text(text)),
            (None, None) => None,
        };
        if self.endpoint.is_none()
            && token.is_none()
            && let Some(socket) = admin_socket()
        {
            return Ok(Connection::open(format!("unix://{}", socket.display())));
        }
        let given = self.endpoint.clone().or_else(|| variable("ROSTER_ENDPOINT"));
        // The stored token must not be sent to other clusters.
        let login = Login::read()?.filter(|login| given.as_ref().is_none_or(|at| login.is_for(at)));
        let (known, login_ca, login_token) = match login {
            Some(Login { endpoint, ca_file, token }) => {
                (Some(endpoint), ca_file, Some(Token::Text(token)))
            }
            None => (None, None, None),
        };
        let (endpoints, token) = (given.or(known), token.or(login_token));
        let is_default = endpoints.is_none();
        let endpoints = endpoints.unwrap_or_else(|| DEV_ENDPOINTS.into());
        Ok(Connection {
            is_default,
            endpoints: if token.is_some() { with_tls(&endpoints) } else { endpoints },
            ca_file: self.ca.file().or(login_ca),
            token,
        })
    }
}

/// Returns the admin socket of a node on this machine, if the environment has the node's settings,
/// as in the node's container. If this user may not access the socket, it is returned as well,
/// because the failing connection then tells the user the reason.
fn admin_socket() -> Option<PathBuf> {
    let socket = variable("ROSTER_ADMIN_SOCKET").map(PathBuf::from);
    let in_data = || Some(PathBuf::from(variable("ROSTER_DATA_DIR")?).join("admin.sock"));
    socket.or_else(in_data).filter(|socket| socket.try_exists().unwrap_or(true))
}

/// The addresses of nodes, with the CA file and token for requests to them.
#[derive(Clone, Debug)]
pub struct Connection {
    /// Separated by commas.
    pub endpoints: String,
    /// True if neither flags nor variables nor `roster login` name a cluster.
    pub is_default: bool,
    pub ca_file: Option<PathBuf>,
    pub token: Option<Token>,
}

impl Connection {
    /// Creates a connection to nodes that need no token.
    pub fn open(endpoints: String) -> Self {
        Self { endpoints, is_default: false, ca_file: None, token: None }
    }

    /// Returns a connection to other nodes of the same cluster.
    #[must_use]
    pub fn at(&self, endpoints: String) -> Self {
        Self { endpoints, ..self.clone() }
    }

    /// Returns the addresses, one by one.
    pub fn nodes(&self) -> Vec<String> {
        let all = self.endpoints.split(',').map(str::trim).filter(|one| !one.is_empty());
        all.map(str::to_owned).collect()
    }

    /// Creates a client.
    ///
    /// # Errors
    /// An address, the CA file or the token is not valid.
    pub fn client(&self) -> Result<Client, Error> {
        self.client_with(Options::default())
    }

    /// Creates a client with other time limits.
    ///
    /// # Errors
    /// See [`Connection::client`].
    pub fn client_with(&self, options: Options) -> Result<Client, Error> {
        let (ca_file, token) = (self.ca_file.clone(), self.token.clone());
        Client::with(&self.endpoints, Options { ca_file, token, ..options })
    }
}

/// Adds https:// to addresses without a scheme, so that no token is sent in the clear by mistake.
pub(crate) fn with_tls(endpoints: &str) -> String {
    let nodes = endpoints.split(',').map(str::trim).filter(|node| !node.is_empty());
    let with_scheme = |node: &str| match node.contains("://") {
        true => node.to_owned(),
        false => format!("https://{node}"),
    };
    nodes.map(with_scheme).collect::<Vec<_>>().join(",")
}

/// Adds `http://` to an address without a scheme.
pub(crate) fn url(node: &str) -> String {
    if node.contains("://") { node.into() } else { format!("http://{node}") }
}
