//! The HTTP clients that open connections to nodes. They are replaced when the CAs change.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use rustls::RootCertStore;

use crate::credentials::{read_cas, trusting};
use crate::error::Error;

/// Timeout for opening a TCP connection. Short, since nodes are expected on the client's network.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_millis(1_500);

/// Interval of TCP keep-alive probes on idle connections, so that firewalls do not drop them.
const TCP_KEEP_ALIVE: Duration = Duration::from_secs(15);

/// Two HTTP clients that trust the same CAs.
#[derive(Debug)]
pub(super) struct HttpClients {
    /// Keeps idle connections for later calls. Such a connection may have died silently, which a
    /// call only notices when it gets no answer.
    pub pooled: reqwest::Client,
    /// Opens a new connection for each call.
    pub unpooled: reqwest::Client,
    /// The trusted CAs; `None` for those of the system.
    cas: Option<RootCertStore>,
}

impl HttpClients {
    fn new(cas: Option<RootCertStore>, socket: Option<&Path>) -> Result<Self, Error> {
        let tls = trusting(cas.clone())?;
        let http = |idle_connections_max| {
            let builder = match socket {
                Some(path) => reqwest::Client::builder().unix_socket(path),
                None => reqwest::Client::builder(),
            };
            builder
                .tls_backend_preconfigured(tls.clone())
                .no_proxy()
                .redirect(reqwest::redirect::Policy::none())
                .connect_timeout(CONNECT_TIMEOUT)
                .tcp_keepalive(TCP_KEEP_ALIVE)
                .pool_max_idle_per_host(idle_connections_max)
                .build()
                .map_err(|e| Error::Invalid(format!("cannot create the HTTP client: {e}")))
        };
        Ok(Self { pooled: http(usize::MAX)?, unpooled: http(0)?, cas })
    }

    fn trusts(&self, cas: &RootCertStore) -> bool {
        self.cas.as_ref().is_some_and(|trusted| trusted.roots == cas.roots)
    }
}

/// The HTTP clients in use. If the CAs come from a file, the file is read again when a node is not
/// trusted, so that CAs can be replaced without a restart.
#[derive(Debug)]
pub(super) struct Connections {
    ca_file: Option<PathBuf>,
    http: ArcSwap<HttpClients>,
}

impl Connections {
    /// Creates clients that trust the CAs in `ca_file`, or the system's CAs if it is `None`.
    pub fn with_tls(ca_file: Option<&Path>) -> Result<Self, Error> {
        let http = HttpClients::new(ca_file.map(read_cas).transpose()?, None)?;
        Ok(Self { ca_file: ca_file.map(Path::to_owned), http: ArcSwap::from_pointee(http) })
    }

    /// Creates clients for plain HTTP. They trust no CA, which avoids loading the system's CAs.
    pub fn without_tls(socket: Option<&Path>) -> Result<Self, Error> {
        let http = HttpClients::new(Some(RootCertStore::empty()), socket)?;
        Ok(Self { ca_file: None, http: ArcSwap::from_pointee(http) })
    }

    pub fn http(&self) -> Arc<HttpClients> {
        self.http.load_full()
    }

    /// Reloads the CA file after a request rejected a node's certificate. Returns true if a retry
    /// may succeed, because the CAs have changed since that request got its clients (`used`).
    pub fn read_again(&self, used: &Arc<HttpClients>) -> bool {
        // The last CAs stay in use if the file cannot be read, for example while it is being
        // replaced.
        if let Some(file) = &self.ca_file
            && let Ok(cas) = read_cas(file)
            && !self.http.load().trusts(&cas)
            && let Ok(http) = HttpClients::new(Some(cas), None)
        {
            self.http.store(Arc::new(http));
        }
        !Arc::ptr_eq(&self.http.load(), used)
    }
}
