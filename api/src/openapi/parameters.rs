//! OpenAPI descriptions of path parameters and headers.
//!
//! These parameters are not struct fields, so `IntoParams` cannot be derived. If a parameter has an
//! extractor type, that type implements the trait manually. Otherwise, this module defines a marker
//! type that implements the trait.

use roster_wire::query::VALUES_MAX;
use roster_wire::schemas::{Name, Number, SessionText, Tag, TokenText};
use serde_json::Value;
use utoipa::ToSchema;
use utoipa::openapi::path::{Parameter, ParameterBuilder, ParameterIn};
use utoipa::openapi::schema::{ArrayBuilder, ObjectBuilder, Type};
use utoipa::openapi::{Ref, RefOr, Required, Schema};

use crate::http::extract::{
    App, DocumentKey, Host, Id, Key, Lock, NodeNumber, Precondition, Session, Set, SetWorker,
    StoreKey, Token,
};

/// Defines marker types that implement `IntoParams` with the given parameters.
#[macro_export]
macro_rules! parameters {
    ($($(#[$doc:meta])* $name:ident [$($parameter:expr),* $(,)?])*) => {
        $($(#[$doc])* pub(crate) enum $name {})*
        $crate::params_of! { $($name [$($parameter),*])* }
    };
}

/// Implements `IntoParams` for existing types, with the given parameters.
#[macro_export]
macro_rules! params_of {
    ($($name:ident [$($parameter:expr),* $(,)?])*) => {$(
        impl ::utoipa::IntoParams for $name {
            fn into_params(
                _: impl Fn() -> Option<::utoipa::openapi::path::ParameterIn>,
            ) -> Vec<::utoipa::openapi::path::Parameter> {
                vec![$($parameter),*]
            }
        }
    )*};
}

params_of! {
    App [path::<Name>("app", "The app.")]
    Key [path::<Name>("app", "The app."), path::<Name>("id", "The instance.")]
    Id [path::<Name>("id", "The id of the instance or subscriber, depending on the route.")]
    DocumentKey [path::<Name>("app", "The app."), path::<Name>("name", "The document.")]
    StoreKey [path::<Name>("key", "The key. Its slashes need not be escaped.")]
    Session [path::<SessionText>("session", "The session.")]
    Host [path::<Name>("host", "The host.")]
    Set [path::<Name>("set", "The shard set.")]
    SetWorker [path::<Name>("set", "The shard set."), path::<Name>("id", "The instance id of the worker.")]
    Lock [path::<Name>("name", "The name of the lock or election.")]
    Token [path::<TokenText>("name", "The token.")]
    NodeNumber [path::<Number>("node", "The id of the node.")]
    Precondition [
        header("If-Match", reference::<Tag>(), "Applies the write only if the object's last change was at this revision (otherwise 412 `precondition-failed`)."),
        header("If-None-Match", words(&["*"]), "Applies the write only if the object does not exist yet (otherwise 412). Cannot be combined with `If-Match`."),
    ]
}

parameters! {
    /// The `Idempotency-Key` header, which makes retries safe.
    Idempotent [
        header("Idempotency-Key", reference::<Name>(), "Makes retries safe: for 10 minutes, a retry with the same key returns the original response, on any node."),
    ]
    /// The `Last-Event-ID` header, with which a browser resumes a watch.
    LastEventId [
        header("Last-Event-ID", reference::<Number>(), "The revision to resume after. Takes precedence over `from`. An `EventSource` sends it when it reconnects."),
    ]
    /// The path parameter that selects a file of the dashboard.
    DashboardFile [
        path::<Name>("file", "The path of the file (`pages/app.js`)."),
    ]
    /// The `If-None-Match` header, with which a client revalidates its cached copy.
    Cached [
        header("If-None-Match", text(), "The `ETag` of the client's cached copy. The response is 304 if that copy is still current."),
    ]
}

fn parameter(name: &str, location: ParameterIn, schema: RefOr<Schema>, about: &str) -> Parameter {
    ParameterBuilder::new()
        .name(name)
        .parameter_in(location)
        .required(Required::False)
        .schema(Some(schema))
        .description(Some(about))
        .build()
}

pub fn query(name: &str, schema: RefOr<Schema>, about: &str) -> Parameter {
    parameter(name, ParameterIn::Query, schema, about)
}

fn header(name: &str, schema: RefOr<Schema>, about: &str) -> Parameter {
    parameter(name, ParameterIn::Header, schema, about)
}

pub fn path<T: ToSchema>(name: &str, about: &str) -> Parameter {
    required(parameter(name, ParameterIn::Path, reference::<T>(), about))
}

fn required(mut parameter: Parameter) -> Parameter {
    parameter.required = Required::True;
    parameter
}

pub fn reference<T: ToSchema>() -> RefOr<Schema> {
    Ref::from_schema_name(T::name()).into()
}

pub fn text() -> RefOr<Schema> {
    ObjectBuilder::new().schema_type(Type::String).into()
}

fn words(words: &[&str]) -> RefOr<Schema> {
    let words = words.iter().map(|word| Value::from(*word));
    ObjectBuilder::new().schema_type(Type::String).enum_values(Some(words)).into()
}

pub fn several(item: RefOr<Schema>) -> RefOr<Schema> {
    ArrayBuilder::new().items(item).max_items(Some(VALUES_MAX)).into()
}
