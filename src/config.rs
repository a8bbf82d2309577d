//! `roster config`: checks and shows a node's settings without starting the node.

use clap::ArgMatches;
use clap::parser::ValueSource;
use serde_json::{Value, json};

use roster_cli::show::escape::escaped;
use roster_cli::show::output::{CommandError, note, print};
use roster_server::config::variables::{own_names, unknown_variables};
use roster_server::config::{ConfigError, Settings, flag, variable};

use super::Serve;

#[derive(Debug, clap::Args)]
pub(super) struct Config {
    #[command(subcommand)]
    what: ConfigCommand,
}

#[derive(Debug, clap::Subcommand)]
enum ConfigCommand {
    /// Check all settings as `roster serve` does, without starting a node
    #[command(after_help = "Example: roster config check --config /etc/roster/roster.toml")]
    Check(Check),
    /// Show the settings that `roster serve` would use, given these flags, the environment and the
    /// settings file
    ///
    /// Each setting is shown with its source. No node is contacted.
    #[command(after_help = "Example: roster config show --effective --config roster.toml")]
    Show(Show),
}

#[derive(Debug, clap::Args)]
struct Check {
    #[command(flatten)]
    serve: Serve,
}

#[derive(Debug, clap::Args)]
struct Show {
    /// Show all settings, including those left at their defaults
    #[arg(long)]
    effective: bool,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = OutputFormat::Toml, value_name = "FORMAT")]
    output: OutputFormat,
    #[command(flatten)]
    serve: Serve,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum OutputFormat {
    /// Settings file for `roster serve --config`, with comments
    Toml,
    /// JSON, for scripts
    Json,
}

impl Config {
    /// Runs the subcommand. `matches` holds the parsed arguments of the whole command line, which
    /// tell `show` where each setting came from.
    pub fn run(self, matches: &ArgMatches) -> Result<(), CommandError> {
        let of_config = matches.subcommand_matches("config");
        match self.what {
            ConfigCommand::Check(check) => check.run(),
            ConfigCommand::Show(show) => {
                show.run(of_config.and_then(|m| m.subcommand_matches("show")))
            }
        }
    }
}

impl Check {
    fn run(self) -> Result<(), CommandError> {
        for warning in unknown_variables(own_names()) {
            note(&warning);
        }
        let file = self.serve.file().map_err(usage)?;
        let config = self.serve.settings.over(file).resolve().map_err(usage)?;
        let cluster = if config.join.is_empty() {
            format!("of {} ({})", config.cluster.0.len(), config.cluster)
        } else {
            format!("will join the cluster at {}", config.join.join(","))
        };
        print(&format!(
            "settings are valid: node {} {cluster}, data in {}",
            config.node_id,
            escaped(&config.data_dir.display().to_string())
        ))
    }
}

impl Show {
    fn run(self, matches: Option<&ArgMatches>) -> Result<(), CommandError> {
        let file = self.serve.file().map_err(usage)?;
        let in_file = file.given();
        let mut settings = self.serve.settings.over(file);
        if self.effective {
            settings = settings.completed().map_err(usage)?;
        }
        let mut values = settings.given();
        let origin = |key: &str| match matches.and_then(|matches| matches.value_source(key)) {
            Some(ValueSource::CommandLine) => format!("flag {}", flag(key)),
            Some(ValueSource::EnvVariable) => format!("environment {}", variable(key)),
            _ => match &self.serve.config {
                Some(path) if in_file.contains_key(key) => format!("file {}", path.display()),
                _ => "default".to_owned(),
            },
        };
        let keys = Settings::keys().into_iter();
        let entries = keys.filter_map(|key| {
            let value = values.remove(&key).or(self.effective.then_some(Value::Null))?;
            Some(SettingEntry { origin: origin(&key), key, value })
        });
        match self.output {
            OutputFormat::Toml => print(&lines(&entries.collect::<Vec<_>>())),
            OutputFormat::Json => print(&object(entries).to_string()),
        }
    }
}

/// A setting, its value (`null` if it is not set), and where that value came from.
struct SettingEntry {
    key: String,
    value: Value,
    origin: String,
}

fn usage(error: ConfigError) -> CommandError {
    CommandError::Usage(error.to_string())
}

/// Formats settings as lines of a settings file.
fn lines(settings: &[SettingEntry]) -> String {
    let line = |SettingEntry { key, value, .. }: &SettingEntry| match value {
        Value::Null => format!("# {key} is not set"),
        // TOML's basic strings, numbers and booleans have the same syntax as in JSON.
        _ => format!("{key} = {value}"),
    };
    let width = settings.iter().map(|setting| line(setting).chars().count()).max().unwrap_or(0);
    let commented = settings.iter().map(|setting| match setting.value {
        Value::Null => line(setting),
        _ => format!("{:<width$}  # {}", line(setting), escaped(&setting.origin)),
    });
    commented.collect::<Vec<_>>().join("\n")
}

fn object(settings: impl Iterator<Item = SettingEntry>) -> Value {
    let entry =
        |SettingEntry { key, value, origin }| (key, json!({ "value": value, "origin": origin }));
    Value::Object(settings.map(entry).collect())
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::super::Cli;
    use super::*;

    #[test]
    fn every_setting_has_a_flag_and_a_variable_of_its_name() {
        let cli = Cli::command();
        let serve = cli.find_subcommand("serve").expect("it is there");
        for key in Settings::keys() {
            let arg = serve.get_arguments().find(|arg| arg.get_id() == key.as_str());
            let arg = arg.unwrap_or_else(|| panic!("{key} has no flag"));
            assert_eq!(arg.get_long(), Some(key.replace('_', "-").as_str()));
            let name = arg.get_env().and_then(|name| name.to_str()).map(str::to_owned);
            assert_eq!(name, Some(variable(&key)));
        }
    }
}
