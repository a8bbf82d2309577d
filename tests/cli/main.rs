//! The command line as users and scripts see it: its output and its exit codes. Most tests run the
//! program against a server that gives prepared answers.

mod agent;
mod certs;
mod commands;
mod demo;
mod dev;
mod diagnose;
mod exit_codes;
mod hangups;
mod help;
mod help_text;
mod lists;
mod live;
mod locks;
mod registering;
mod responses;
mod rings_and_shards;
mod run;
mod secured;
mod sessions;
mod settings;
