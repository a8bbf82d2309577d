//! Connection settings of the client commands: node addresses, CA file and token.

use std::env;
use std::path::{Path, PathBuf};

use roster_client::{Client, Error, Options, Token};

use crate::connect::login_file::{Login, addresses};

/// The API addresses of the nodes that `roster dev` starts by default.
const DEV_ENDPOINTS: &str = "127.0.0.1:7401,127.0.0.1:7402,127.0.0.1:7403";

/// Environment variables that supply the token. There is no flag for the token, since other users
/// of the machine can read the arguments of a process.
const TOKEN_FILE: &str = "ROSTER_TOKEN_FILE";
const SHUFFLE_ENDPOINTS: &str = "ROSTER_SHUFFLE_ENDPOINTS";
const TOKEN: &str = "ROSTER_TOKEN";

#[derive(Clone, Debug, clap::Args)]
pub struct ConnectionOptions {
    /// Comma-separated addresses of the nodes, each as HOST:PORT or https://HOST:PORT. The usual
    /// port is 7400
    ///
    /// Without this option, the first available source is used:
    ///
    /// (1) The admin socket of a node on this machine, if ROSTER_ADMIN_SOCKET or ROSTER_DATA_DIR
    /// points to one and no token is set in the environment. The socket gives full access without a
    /// token.
    ///
    /// (2) The addresses in ROSTER_ENDPOINT.
    ///
    /// (3) The addresses stored by `roster login`.
    ///
    /// (4) The addresses of `roster dev`: ports 7401 to 7403 on 127.0.0.1.
    ///
    /// Agents and other commands that send heartbeats try the addresses in a random order, to spread
    /// over the nodes. Set ROSTER_SHUFFLE_ENDPOINTS=false to keep the given order.
    ///
    /// A secured cluster requires an access token. It is taken from ROSTER_TOKEN_FILE, ROSTER_TOKEN
    /// or `roster login`, in that order.
    #[arg(long, alias = "endpoints", value_name = "ADDRESSES")]
    endpoint: Option<String>,
    #[command(flatten)]
    ca: CaOptions,
}

#[derive(Clone, Debug, clap::Args)]
pub struct CaOptions {
    /// PEM file with the certificate authority (CA) that issued the nodes' certificates [env:
    /// ROSTER_CA_FILE] [default: the file stored by `roster login`, otherwise the system's CAs]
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
    /// Resolves the connection settings from flags, environment variables and `roster login`. See
    /// the help of `--endpoint` for the order of precedence.
    ///
    /// # Errors
    /// Fails if the file written by `roster login` cannot be read.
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
            return Ok(Connection::to_socket(&socket));
        }
        let explicit = self.endpoint.clone().or_else(|| variable("ROSTER_ENDPOINT"));
        // Ignore the login stored by `roster login` if the user specified other addresses, so that
        // the stored token is never sent to another cluster. Skip reading the file if all settings
        // are already known, because a service may not have permission to read it.
        let is_complete = explicit.is_some() && token.is_some() && self.ca.file().is_some();
        let login = if is_complete { None } else { Login::read()? };
        let login = login.filter(|login| explicit.as_ref().is_none_or(|at| login.is_for(at)));
        let (login_endpoints, login_ca, login_token) = match login {
            Some(Login { endpoint, ca_file, token }) => {
                (Some(endpoint), ca_file, Some(Token::Text(token)))
            }
            None => (None, None, None),
        };
        let endpoints = explicit.or(login_endpoints);
        let token = token.or(login_token);
        let is_default = endpoints.is_none();
        let endpoints = endpoints.unwrap_or_else(|| DEV_ENDPOINTS.into());
        let options = Options { ca_file: self.ca.file().or(login_ca), token, ..Options::default() };
        let endpoints = options.with_schemes(&endpoints);
        Ok(Connection { endpoints, is_default, ca_file: options.ca_file, token: options.token })
    }
}

/// Returns the path of a local node's admin socket, if the environment variables point to an
/// existing socket. If the user lacks permission to check the path, it is returned anyway, so that
/// the connection attempt reports the permission error.
fn admin_socket() -> Option<PathBuf> {
    let in_data = || variable("ROSTER_DATA_DIR").map(|data| PathBuf::from(data).join("admin.sock"));
    let socket = variable("ROSTER_ADMIN_SOCKET").map(PathBuf::from).or_else(in_data);
    socket.filter(|socket| socket.try_exists().unwrap_or(true))
}

/// The addresses of nodes, with the CA file and token for requests to them.
#[derive(Clone, Debug)]
pub struct Connection {
    /// The addresses of the nodes, separated by commas.
    pub endpoints: String,
    /// True if the user has not selected a cluster with a flag, an environment variable or
    /// `roster login`. In that case, `endpoints` holds the default addresses of `roster dev`.
    pub is_default: bool,
    pub ca_file: Option<PathBuf>,
    pub token: Option<Token>,
}

impl Connection {
    /// Creates a connection without a token, for a cluster that does not require authentication.
    pub fn open(endpoints: String) -> Self {
        Self { endpoints, is_default: false, ca_file: None, token: None }
    }

    /// Creates a connection to the admin socket of a node.
    pub fn to_socket(path: &Path) -> Self {
        // A comma would begin the next endpoint.
        let path = path.to_string_lossy().replace('%', "%25").replace(',', "%2C");
        Self::open(format!("unix://{path}"))
    }

    /// Returns a connection to `endpoints` with the same CA file and token as this one.
    #[must_use]
    pub fn at(&self, endpoints: String) -> Self {
        Self { endpoints, ..self.clone() }
    }

    /// Returns the addresses as a list.
    pub fn nodes(&self) -> Vec<String> {
        addresses(&self.endpoints).map(str::to_owned).collect()
    }

    /// Returns true if the connection goes through the admin socket of a node.
    pub(crate) fn is_admin_socket(&self) -> bool {
        self.endpoints.trim_start().starts_with("unix://")
    }

    /// Creates a client that tries the addresses in the given order.
    ///
    /// # Errors
    /// Fails if an address, the CA file or the token is invalid.
    pub fn client(&self) -> Result<Client, Error> {
        self.client_with(Options::default())
    }

    /// Creates a client for a command that keeps running, of which a fleet may have thousands. These
    /// spread over the nodes, unless `ROSTER_SHUFFLE_ENDPOINTS` is `false`.
    ///
    /// # Errors
    /// See [`Connection::client`]. Also fails if the variable is invalid.
    pub fn long_lived_client(&self) -> Result<Client, Error> {
        let shuffle_endpoints = match variable(SHUFFLE_ENDPOINTS) {
            Some(text) => text.parse().map_err(|_| {
                Error::Invalid(format!("{SHUFFLE_ENDPOINTS} must be true or false, not {text:?}"))
            })?,
            None => true,
        };
        self.with_credentials(Options { shuffle_endpoints, ..Options::default() })
    }

    /// Creates a client with custom options, such as timeouts. The connection's CA file and token
    /// replace those in `options`.
    ///
    /// # Errors
    /// See [`Connection::client`].
    pub fn client_with(&self, options: Options) -> Result<Client, Error> {
        self.with_credentials(Options { shuffle_endpoints: false, ..options })
    }

    fn with_credentials(&self, options: Options) -> Result<Client, Error> {
        let ca_file = self.ca_file.clone();
        let token = self.token.clone();
        Client::with(&self.endpoints, Options { ca_file, token, ..options })
    }
}

/// Adds `http://` to an address without a scheme.
pub(crate) fn url(node: &str) -> String {
    if node.contains("://") { node.into() } else { format!("http://{node}") }
}
