//! Error responses in the form that Consul clients expect.

use http::StatusCode;
use roster_client::Error;

/// An error in Consul's format: a status code and a plain-text message.
pub(super) type Rejection = (StatusCode, String);

pub(super) fn bad_request(why: impl std::fmt::Display) -> Rejection {
    (StatusCode::BAD_REQUEST, format!("{why}\n"))
}

pub(super) fn forbidden(why: impl std::fmt::Display) -> Rejection {
    (StatusCode::FORBIDDEN, format!("{why}\n"))
}

pub(super) fn outbox_is_full() -> Rejection {
    let why = "too many large responses are waiting for clients to read them; try again in a few \
               seconds\n";
    (StatusCode::TOO_MANY_REQUESTS, why.into())
}

pub(super) fn shutting_down() -> Rejection {
    (StatusCode::SERVICE_UNAVAILABLE, "the agent is shutting down\n".into())
}

/// Converts an error from the Roster client into a Consul error. Consul clients expect 403 for
/// every token problem.
pub(super) fn failed(why: Error) -> Rejection {
    match why {
        Error::Rejected(problem) if problem.status == 401 => forbidden(problem.detail),
        Error::Rejected(problem) if problem.status < 500 => {
            let status = StatusCode::from_u16(problem.status).unwrap_or(StatusCode::BAD_REQUEST);
            (status, format!("{}\n", problem.detail))
        }
        Error::Invalid(why) => bad_request(why),
        why => {
            (StatusCode::INTERNAL_SERVER_ERROR, format!("no Roster node is responding: {why}\n"))
        }
    }
}

/// Returns the error for an unknown service or check id. Spring Cloud Consul matches this wording
/// to decide whether to register again.
pub(super) fn unknown(what: &str, id: &str) -> Rejection {
    (
        StatusCode::NOT_FOUND,
        format!("Unknown {what} ID {id:?}. Register it with this agent first\n"),
    )
}
