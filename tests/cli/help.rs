//! Completion scripts and man pages cover every command.

use crate::run::out;

/// Collects all commands and subcommands that `--help` lists.
async fn all_commands() -> Vec<Vec<String>> {
    let mut all: Vec<Vec<String>> = vec![Vec::new()];
    let mut next = 0;
    while let Some(command) = all.get(next).cloned() {
        next += 1;
        let arguments: Vec<&str> = command.iter().map(String::as_str).chain(["--help"]).collect();
        let help = out(&arguments, "").await;
        let listed = help.lines().skip_while(|line| *line != "Commands:").skip(1);
        let names = listed.take_while(|line| line.starts_with("  ")).filter_map(|line| {
            let is_continued = line.starts_with("   ");
            line.split_whitespace().next().filter(|name| !is_continued && *name != "help")
        });
        all.extend(names.map(|name| [&command[..], &[name.to_owned()]].concat()));
    }
    all
}

#[tokio::test]
async fn every_command_has_a_man_page_a_completion_and_a_short_description() {
    let all = all_commands().await;
    for expected in
        ["app list", "instance register", "session keep-alive", "watch", "app document put"]
    {
        let expected: Vec<String> = expected.split(' ').map(str::to_owned).collect();
        assert!(all.contains(&expected), "{expected:?} in {all:?}");
    }
    let bash = out(&["completion", "bash"], "").await;
    for command in all.iter().filter(|command| !command.is_empty()) {
        let words: Vec<&str> =
            ["man"].into_iter().chain(command.iter().map(String::as_str)).collect();
        let page = out(&words, "").await;
        assert!(page.contains(".SH NAME") && page.contains(".SH SYNOPSIS"), "{command:?}");
        let named = page.lines().skip_while(|line| *line != ".SH NAME").nth(1).unwrap_or_default();
        assert!(named.contains(" \\- "), "{command:?} has no short description: {named}");
        let in_bash = format!("roster-{}", command.join("-")).replace('-', "__subcmd__");
        assert!(bash.contains(&in_bash), "{command:?} is not completed");
    }
}

#[tokio::test]
async fn the_main_man_page_lists_exit_codes_and_all_contains_every_page() {
    let page = out(&["man"], "").await;
    for section in [".SH \"EXIT STATUS\"", ".SH ENVIRONMENT", "ROSTER_ENDPOINT"] {
        assert!(page.contains(section), "{section}");
    }
    let all = out(&["man", "--all"], "").await;
    assert!(all.starts_with(&page));
    // Expect one man page per command. `commands` includes `roster` itself.
    let commands = all_commands().await;
    assert_eq!(all.lines().filter(|line| line.starts_with(".TH ")).count(), commands.len());
    assert!(all.is_ascii(), "roff reads input byte by byte");
    assert!(all.contains(r"\[u2026]"), "an ellipsis is written as a roff escape");
    assert!(
        all.contains("lock\\-run") || all.contains("lock run"),
        "nested subcommands are included"
    );
}
