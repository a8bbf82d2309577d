//! Shell completion scripts and man pages, generated from the command-line definition.

use std::io::{self, Write};

use clap_complete::Shell;

use crate::show::output::CommandError;

#[derive(Debug, clap::Args)]
#[command(after_help = "Example: roster completion bash > /etc/bash_completion.d/roster")]
pub struct Completion {
    /// Shell to print the script for
    #[arg(value_enum)]
    shell: Shell,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "Example: roster man | man --local-file -\n\
                        roster man --all | man --local-file -\n\
                        roster man lock run > /usr/local/share/man/man1/roster-lock-run.1")]
pub struct ManPages {
    /// Command whose man page to print, such as `lock run`. If omitted, the main page is printed,
    /// which lists exit codes and environment variables
    #[arg(value_name = "COMMAND")]
    command: Vec<String>,
    /// Include the pages of all subcommands
    #[arg(long)]
    all: bool,
}

/// Man page sections that apply to all commands.
const COMMON_SECTIONS: &str = r#".SH "EXIT STATUS"
.TP
0
Success.
.TP
1
General failure.
.TP
2
Invalid argument or setting.
.TP
3
An object does not exist.
.TP
4
Conflict: the cluster's current state prevents the change, or a lock may have been lost.
.TP
5
No leader, a timeout, or overload; retrying later may help.
Read-only commands fall back to the local state of a running node, which may be stale.
.TP
6
A drain or maintenance would leave an app with too few healthy instances, so nothing was changed.
.TP
126, 127
The command to run cannot be executed (126) or does not exist (127).
.TP
130
Stopped by a second signal before everything was cleaned up.
.PP
Commands that run another command, such as
.BR "roster lock run" ,
return that command's exit code.
.SH ENVIRONMENT
.TP
ROSTER_ENDPOINT
Comma-separated API addresses (HOST:PORT) of the nodes, used by all client commands; same as
\-\-endpoint. Ignored when a command uses the admin socket (see ROSTER_DATA_DIR).
.TP
ROSTER_CA_FILE
File with the CA that issued the nodes' certificates; same as \-\-ca\-file.
.TP
ROSTER_TOKEN_FILE, ROSTER_TOKEN
File that contains the token, or the token itself. Defaults to the token stored by
.BR "roster login" .
.TP
ROSTER_DATA_DIR
Data directory of a node on this machine. Commands connect to the admin socket in this directory,
which needs no token. The socket takes precedence over ROSTER_ENDPOINT. It is not used if
\-\-endpoint, ROSTER_TOKEN_FILE or ROSTER_TOKEN is set.
.TP
ROSTER_LOG, ROSTER_LOG_FORMAT
Log filter and log format of \fBroster serve\fR, \fBroster agent\fR and \fBroster run\fR; same as
\-\-log and \-\-log\-format.
.TP
ROSTER_CONFIG
Settings file of a node; same as \-\-config.
.TP
ROSTER_\fISETTING\fR
Any setting of a node, such as ROSTER_NODE_ID for \-\-node\-id; see
.BR "roster man serve" .
Flags override variables, and variables override the settings file.
.TP
ROSTER_LOCK_NAME, ROSTER_ELECTION_NAME, ROSTER_FENCING_TOKEN
Name and fencing token, set for commands that run under a lock or as elected leader.
.TP
NO_COLOR
If not empty, output is not coloured.
"#;

impl Completion {
    /// Prints the completion script. `cli` is the definition of the top-level `roster` command.
    pub fn run(self, mut cli: clap::Command) -> Result<(), CommandError> {
        let mut text = Vec::new();
        clap_complete::generate(self.shell, &mut cli, "roster", &mut text);
        print_all(&text)
    }
}

impl ManPages {
    /// Prints the requested man pages. `cli` is the definition of the top-level `roster` command.
    pub fn run(self, mut cli: clap::Command) -> Result<(), CommandError> {
        cli.build();
        let mut command = &cli;
        for name in &self.command {
            let next = command.find_subcommand(name).filter(|next| !next.is_hide_set());
            command = next.ok_or_else(|| {
                let name = self.command.join(" ");
                CommandError::Usage(format!(
                    "unknown command \"{name}\"; `roster help` lists all commands"
                ))
            })?;
        }
        let mut text = page(command)?;
        if self.command.is_empty() {
            text += COMMON_SECTIONS;
        }
        if self.all {
            text += &pages_below(command)?;
        }
        print_all(in_ascii(&text).as_bytes())
    }
}

fn page(command: &clap::Command) -> io::Result<String> {
    let mut text = Vec::new();
    clap_mangen::Man::new(command.clone()).render(&mut text)?;
    String::from_utf8(text).map_err(io::Error::other)
}

/// Returns the man pages of all subcommands of `command`, recursively and in depth-first order.
fn pages_below(command: &clap::Command) -> io::Result<String> {
    let mut text = String::new();
    let is_listed =
        |subcommand: &&clap::Command| !subcommand.is_hide_set() && subcommand.get_name() != "help";
    for subcommand in command.get_subcommands().filter(is_listed) {
        text += &page(subcommand)?;
        text += &pages_below(subcommand)?;
    }
    Ok(text)
}

/// Replaces non-ASCII characters with roff escapes, because roff reads its input byte by byte.
fn in_ascii(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        if character.is_ascii() {
            escaped.push(character);
        } else {
            escaped += &format!(r"\[u{:04X}]", u32::from(character));
        }
    }
    escaped
}

fn print_all(text: &[u8]) -> Result<(), CommandError> {
    let mut out = io::stdout().lock();
    out.write_all(text)?;
    Ok(out.flush()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn non_ascii_characters_become_roff_escapes() {
        assert_eq!(in_ascii("A,\u{2026} \u{1F600}\\-"), r"A,\[u2026] \[u1F600]\-");
    }
}
