//! The agent runs alongside services that have no built-in Roster support. It checks their health,
//! keeps them registered, accepts registrations from Consul clients, and serves DNS and xDS.
//!
//! The agent is a client of the public API. Health checks run on the agent rather than on the
//! nodes, so a token holder cannot make the nodes connect to arbitrary addresses. Each component
//! runs in its own task, so a slow cluster delays only the components that talk to the cluster.
//!
//! Each module may depend only on the modules listed below it or to its right:
//!
//! ```text
//! consul, diagnosis, status,           serve clients and read the service files
//!   xds, dns, file
//! agent                                creates the parts below and starts their tasks
//! registrar                            applies and persists changes to local services
//! datacenters, cache, downstreams      cache each cluster's apps and track xDS acknowledgements
//! publish, host, store                 publish, track and store local services and their health
//! recovery                             retains the instances of lost services for a while
//! report                               combines check results, and limits how often they change
//! consul_schema, service, checks       define services and run health checks
//! connections, metrics, tasks, …       provide shared utilities
//! ```
//!
//! See docs/guides/agent.md for the user guide.

mod agent;
mod cache;
mod checks;
mod connections;
pub mod consul;
mod consul_schema;
mod datacenters;
pub mod diagnosis;
pub mod dns;
mod downstreams;
mod error;
pub mod file;
mod grpc;
mod host;
mod limits;
mod metrics;
mod publish;
mod recovery;
mod registrar;
mod report;
mod service;
mod settings;
pub mod status;
mod store;
mod tasks;
pub mod xds;
mod yield_queue;

pub use agent::Agent;
pub use checks::Check;
pub use checks::tls::tls_without_verification;
pub use error::{AgentError, ValidationError};
pub use service::Service;
pub use settings::{Remote, Settings};
