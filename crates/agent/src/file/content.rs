//! The parsed content of one service file, in any format.

use crate::checks::Check;
use crate::service::Service;

/// A value paired with its byte offset in a file.
pub(super) type At<T> = (usize, T);

/// The services, checks and warnings parsed from one file.
#[derive(Default)]
pub(super) struct Content {
    pub services: Vec<At<Service>>,
    /// The standalone checks, each paired with the id of its service, or with `None` if it is a check
    /// of the host. The service may be defined in another file.
    pub checks: Vec<At<(Option<String>, Check)>>,
    pub without_effect: Vec<At<String>>,
}

impl Content {
    /// Returns the byte offset in the service file of a privileged health check, meaning one that
    /// runs a command or reads a file. For a check inside a service definition, the offset points
    /// to the start of that definition.
    pub fn first_privileged(&self) -> Option<usize> {
        let service = self.services.iter().find(|(_, service)| service.is_privileged());
        let check = self.checks.iter().find(|(_, (_, check))| check.is_privileged());
        service.map(|(at, _)| *at).or(check.map(|(at, _)| *at))
    }
}
