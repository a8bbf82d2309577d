//! `roster election`: shows elections, joins them as a candidate, and forces leaders to step down.

use std::ffi::OsString;

use roster_client::{Call, HeldLock, Revision, WatchRequest, new_subscriber_id, path};
use roster_registry::duration::Span;
use roster_wire::list::ElectionList;
use roster_wire::lock::{ElectionView, ResignBody};
use roster_wire::scalar::Integer;
use serde_json::json;

use crate::commands::lists::{List, Source, WatchOption, changes_of, show_and_watch};
use crate::commands::lock::{force_release, release, session_settings};
use crate::commands::target::Target;
use crate::show::escape::escaped;
use crate::show::output::{
    CONFLICT, CommandError, Output, note, print, print_json, print_name, print_response,
};
use crate::show::table::{Table, or_dash};
use crate::supervise::executable::check_command;
use crate::supervise::run_locked::LockedCommand;
use crate::supervise::shutdown::Signals;

#[derive(Debug, clap::Args)]
pub struct Election {
    #[command(subcommand)]
    what: ElectionCommand,
}

#[derive(Debug, clap::Subcommand)]
enum ElectionCommand {
    /// Show all elections and their leaders
    #[command(after_help = "Example: roster election list")]
    List(List),
    /// Show the leader of an election and the next candidates
    #[command(
        name = "show",
        visible_alias = "get",
        after_help = "Example: roster election show scheduler"
    )]
    Get(Get),
    /// Become a candidate and wait to be elected; then run a command, or stay leader until Ctrl-C
    ///
    /// The command receives the environment variables ROSTER_ELECTION_NAME and ROSTER_FENCING_TOKEN
    /// (a number that increases with each new leader). Signals are forwarded to the command. When
    /// the command exits, roster resigns and exits with the same code.
    ///
    /// This process loses leadership if it cannot reach any node for 80 % of --ttl, or if an
    /// operator forces it to step down. The command and its child processes then receive SIGTERM,
    /// followed by SIGKILL after another 10 % of --ttl. Roster exits with code 4 and does not
    /// campaign again.
    #[command(
        after_help = "Example: roster election campaign scheduler --value 10.0.0.1:8719 -- ./scheduler"
    )]
    Campaign(Campaign),
    /// Give up leadership, or withdraw from an election
    ///
    /// Requires --fencing-token or --session. To force another process to give up leadership, use
    /// `roster election step-down`.
    #[command(after_help = "Example: roster election resign scheduler --fencing-token 813")]
    Resign(Resign),
    /// Force an election's leader to step down, even if it is still working; the next candidate
    /// takes over
    ///
    /// This command applies to elections among your own processes. To change the leader of the
    /// Roster cluster itself, use `roster node lead`.
    #[command(after_help = "Example: roster election step-down scheduler --fencing-token 813")]
    StepDown(StepDown),
}

#[derive(Debug, clap::Args)]
struct Get {
    /// Name of the election
    name: String,
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    follow: WatchOption,
}

#[derive(Debug, clap::Args)]
struct Campaign {
    /// Name of the election
    name: String,
    /// Value to publish while this process is the leader, such as its address; shown by
    /// `roster election show`
    #[arg(long, value_name = "TEXT")]
    value: String,
    /// Time after which leadership expires if this process dies or loses its connection
    #[arg(long, default_value = "15s", value_name = "DURATION")]
    ttl: Span,
    #[command(flatten)]
    target: Target,
    /// Command to run while elected
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

#[derive(Debug, clap::Args)]
struct Resign {
    /// Name of the election
    name: String,
    /// The leader's fencing token: the number that identifies its term, as shown by
    /// `roster election show`
    #[arg(long, value_name = "NUMBER", required_unless_present = "session")]
    fencing_token: Option<Revision>,
    /// Id of the session that the leader or candidate used to join the election
    #[arg(long, value_name = "ID", conflicts_with = "fencing_token")]
    session: Option<String>,
    #[command(flatten)]
    target: Target,
}

#[derive(Debug, clap::Args)]
struct StepDown {
    /// Name of the election
    name: String,
    /// Fail unless the leader has this fencing token (the number in `roster election show`), so
    /// that a newer leader is not removed by mistake
    #[arg(long, value_name = "NUMBER")]
    fencing_token: Option<Revision>,
    /// Reason, shown to other operators
    #[arg(long, value_name = "TEXT")]
    reason: Option<String>,
    #[command(flatten)]
    target: Target,
}

impl Election {
    pub async fn run(self) -> Result<(), CommandError> {
        match self.what {
            ElectionCommand::List(List { paging, target }) => {
                let source = Source {
                    target: &target,
                    call: Call::get("/v1/elections".into()),
                    columns: &COLUMNS,
                    row,
                    name: |election| election.name.clone(),
                };
                source.show_list::<ElectionList>(paging, changes_of(&["election"])).await
            }
            ElectionCommand::Get(get) => get.run().await,
            ElectionCommand::Campaign(campaign) => campaign.run().await,
            ElectionCommand::Resign(resign) => resign.run().await,
            ElectionCommand::StepDown(step_down) => step_down.run().await,
        }
    }
}

const COLUMNS: [&str; 5] = ["ELECTION", "VALUE", ">TOKEN", "LEADER", ">WAITING"];

fn row(table: &mut Table, election: &ElectionView) {
    let ElectionView { name, value, fencing_token, leader, waiting, .. } = election;
    let value = or_dash(value.as_ref());
    table.row(&[name, &value, &or_dash(*fencing_token), &or_dash(*leader), waiting]);
}

fn election_text(target: &Target, election: &ElectionView) -> String {
    let mut leader = target.table(&COLUMNS);
    row(&mut leader, election);
    if election.candidates.is_empty() {
        return leader.text();
    }
    let mut next = target.table(&["NEXT", "SESSION", "VALUE"]);
    for (position, candidate) in election.candidates.iter().enumerate() {
        next.row(&[&(position + 1), &candidate.session, &candidate.value]);
    }
    format!("{}\n\n{}", leader.text(), next.text())
}

impl Get {
    async fn run(self) -> Result<(), CommandError> {
        let Self { name, target, follow } = self;
        let elections = vec![name.clone()];
        // As a subscriber, the watch leaves a frozen node within seconds.
        let subscriber = Some(new_subscriber_id());
        let request = WatchRequest { elections, subscriber, ..WatchRequest::default() };
        let call = Call::get(path(&["v1", "elections", &name])?);
        show_and_watch(&target, follow, request, call, &|response| {
            print_response(target.output, response, &name, || {
                Ok(election_text(&target, &response.json()?))
            })
        })
        .await
    }
}

impl Campaign {
    async fn run(self) -> Result<(), CommandError> {
        check_command(&self.command)?;
        let mut signals = Signals::to_pass_on()?;
        let client = self.target.connection()?.long_lived_client()?;
        let session = session_settings("roster election campaign", self.ttl);
        let held = client.lead_unless(&self.name, &session, &self.value, signals.ended()).await?;
        if self.command.is_empty() {
            return self.lead(held, &mut signals).await;
        }
        let command = LockedCommand {
            what: format!("leadership of {:?}", self.name),
            name: ("ROSTER_ELECTION_NAME", &self.name),
            command: &self.command,
            ttl: self.ttl.0,
        };
        command.run(held, &mut signals).await
    }

    /// Stays leader until a signal arrives or leadership is lost. Stopping because of a signal
    /// counts as success.
    async fn lead(&self, mut held: HeldLock, signals: &mut Signals) -> Result<(), CommandError> {
        let fencing_token = held.fencing_token();
        let session = held.session();
        let printed = match self.target.output {
            Output::Json => {
                let name = &self.name;
                let output = json!({"name": name, "leader": true, "fencing_token": fencing_token, "session": session});
                print_json(&output.to_string())
            }
            Output::Name => print_name(&self.name),
            Output::Table | Output::Wide => print(&format!(
                "session {session} is the leader of {} with fencing token {fencing_token}",
                escaped(&self.name)
            )),
        };
        let result = match printed {
            Ok(()) => tokio::select! {
                _ = signals.ended() => Ok(()),
                loss = held.lost() => {
                    note(&format!("leadership of {:?} may be lost: {loss}", self.name));
                    Err(CommandError::Code(CONFLICT))
                }
            },
            Err(error) => Err(error),
        };
        // If the release fails, leadership expires with the session's TTL.
        drop(held.release().await);
        result
    }
}

impl Resign {
    async fn run(self) -> Result<(), CommandError> {
        let body = ResignBody {
            fencing_token: self.fencing_token.map(|Revision(number)| Integer(number)),
            session: self.session.map(Into::into),
        };
        let path = path(&["v1", "elections", &self.name, "resign"])?;
        let done = format!("left election {}", escaped(&self.name));
        release(&self.target, path, &self.name, &body, done).await
    }
}

impl StepDown {
    async fn run(self) -> Result<(), CommandError> {
        let path = path(&["v1", "elections", &self.name])?;
        let Self { name, fencing_token, reason, target } = &self;
        force_release(target, path, name, *fencing_token, reason.as_ref(), "leadership of").await
    }
}
