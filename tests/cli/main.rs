//! Tests of the command line as users and scripts see it: output and exit codes. Most tests run the
//! binary against a server that returns scripted responses.

mod agent;
mod agent_logs;
mod certs;
mod commands;
mod demo;
mod dev;
mod diagnose;
mod exit_codes;
mod hangups;
mod help;
mod help_text;
mod kv;
mod lists;
mod live;
mod locks;
mod registering;
mod responses;
mod rings_and_shards;
mod run;
mod safeguards;
mod secured;
mod sessions;
mod settings;
