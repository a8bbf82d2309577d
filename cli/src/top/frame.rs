//! Renders the data of `roster top` as lines of text.

use ratatui::style::{Style, Stylize};
use ratatui::text::{Line, Span};
use roster_registry::catalog::State;
use roster_wire::app::CountsView;
use roster_wire::cluster::{ClusterView, MemberView, Role};
use roster_wire::self_preservation::PreservedScopeView;

use crate::colour::state_style;
use crate::event_lines::{escaped, row};
use crate::table::{Table, or_dash};
use crate::top::reading::{Agreement, AppStatus, Health, Reading, preserved_scopes};

/// Maximum number of apps, of shard sets and of events that `roster top --once` prints.
const LINES_WITHOUT_TERMINAL: usize = 20;

/// The order of the apps.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Sort {
    #[default]
    Instances,
    Changes,
    Suspect,
    Name,
}

impl Sort {
    pub fn next(self) -> Self {
        match self {
            Self::Instances => Self::Changes,
            Self::Changes => Self::Suspect,
            Self::Suspect => Self::Name,
            Self::Name => Self::Instances,
        }
    }

    fn label(self) -> &'static str {
        match self {
            Self::Instances => "instances",
            Self::Changes => "changes in 10 s",
            Self::Suspect => "suspect",
            Self::Name => "name",
        }
    }
}

/// The sections that can be scrolled.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Part {
    #[default]
    Apps,
    Sets,
    Events,
}

impl Part {
    const ALL: [Self; 3] = [Self::Apps, Self::Sets, Self::Events];

    pub fn next(self) -> Self {
        match self {
            Self::Apps => Self::Sets,
            Self::Sets => Self::Events,
            Self::Events => Self::Apps,
        }
    }

    pub fn previous(self) -> Self {
        self.next().next()
    }
}

impl Reading {
    fn count(&self, part: Part) -> usize {
        match part {
            Part::Apps => self.apps.len(),
            Part::Sets => self.sets.len(),
            Part::Events => self.events.len(),
        }
    }
}

/// The user's choices: order, selected section and scroll positions.
#[derive(Clone, Debug, Default)]
pub(super) struct View {
    pub is_paused: bool,
    pub sort: Sort,
    pub part: Part,
    /// The number of rows scrolled past in each section.
    scrolled: [usize; Part::ALL.len()],
}

impl View {
    pub fn scroll_by(&mut self, rows: isize) {
        let scrolled = &mut self.scrolled[self.part as usize];
        *scrolled = scrolled.saturating_add_signed(rows);
    }

    /// Limits the scroll positions to the number of rows. Otherwise, after scrolling past the end,
    /// the first steps back would have no effect.
    pub fn clamp_scroll(&mut self, reading: &Reading, height: usize) {
        let shown = Frame { reading, view: self }.rows(height);
        for part in Part::ALL {
            let index = part as usize;
            self.scrolled[index] = self.first(part, reading.count(part), shown[index]);
        }
    }

    fn first(&self, part: Part, count: usize, shown: usize) -> usize {
        self.scrolled[part as usize].min(count.saturating_sub(shown))
    }
}

/// The screen's contents at one moment.
pub(super) struct Frame<'a> {
    pub reading: &'a Reading,
    pub view: &'a View,
}

impl Frame<'_> {
    /// Renders at most `height` lines.
    pub fn lines(&self, height: usize) -> Vec<Line<'static>> {
        let mut lines = self.head();
        lines.extend(self.nodes());
        let [apps, sets, events] = self.rows(height);
        lines.extend(self.apps(apps));
        lines.extend(self.sets(sets));
        lines.extend(self.events(events));
        lines.truncate(height.saturating_sub(1));
        lines.push("q quit  p pause  s sort  n next node  Tab section  arrows scroll".dim().into());
        lines.truncate(height);
        lines
    }

    /// Returns how many rows of apps, shard sets and events fit into `height` lines. Each section
    /// gets at least one row, even if the terminal is too small and the last lines are cut off.
    fn rows(&self, height: usize) -> [usize; Part::ALL.len()] {
        // Count the lines that are not section rows: 3 each for apps and shard sets (blank line,
        // title, header), 2 for events (no header), and 1 for the key help.
        let others = self.head().len() + self.nodes().len() + 3 + 3 + 2 + 1;
        let left = height.saturating_sub(others);
        let sets = self.reading.count(Part::Sets).min(left / 4).max(1);
        let apps = self.reading.count(Part::Apps).min(left.saturating_sub(sets) / 2).max(1);
        let events = left.saturating_sub(sets + apps).max(1);
        [apps, sets, events]
    }

    /// Renders the sections with a fixed number of rows, for output without a terminal.
    pub fn all_lines(&self) -> Vec<Line<'static>> {
        let mut lines = self.head();
        lines.extend(self.nodes());
        lines.extend(self.apps(LINES_WITHOUT_TERMINAL));
        lines.extend(self.sets(LINES_WITHOUT_TERMINAL));
        lines.extend(self.events(LINES_WITHOUT_TERMINAL));
        lines
    }

    fn head(&self) -> Vec<Line<'static>> {
        let Reading { node, at, cluster, problem, .. } = self.reading;
        let time = humantime::format_rfc3339_seconds(*at).to_string();
        let time = time.split(['T', 'Z']).nth(1).unwrap_or_default().to_owned();
        let health = Health::of(self.reading);
        let paused = if self.view.is_paused { "   PAUSED" } else { "" };
        let mut lines = vec![
            format!("roster top   {}   {time} UTC{paused}", escaped(node)).into(),
            health.label.fg(health.colour) + Span::raw(format!(": {}", escaped(&health.why))),
        ];
        if let Some(cluster) = cluster {
            lines.extend([self.figures(cluster).into(), instances(cluster.counts)]);
            let worst = cluster.self_preservation.as_ref().and_then(|it| it.scopes.first());
            lines.extend(worst.map(|scope| Line::from(self_preservation(scope).yellow())));
        }
        if let Some(problem) = problem {
            lines.push(escaped(problem).red().into());
        }
        lines
    }

    fn figures(&self, cluster: &ClusterView) -> String {
        let leader = cluster.leader.as_deref().map_or_else(|| "none".into(), escaped);
        let heartbeats = or_dash(cluster.heartbeats_per_second);
        let same = match self.reading.agreement {
            Agreement::NotCompared => "not compared yet".into(),
            Agreement::Same { nodes } => format!("identical on {nodes} nodes"),
            Agreement::Differ { revision } => format!("different at revision {revision}"),
        };
        let self_preservation = if preserved_scopes(cluster) > 0 { "ON" } else { "off" };
        let term = cluster.term;
        format!(
            "leader {leader}   term {term}   heartbeats {heartbeats}/s   self-preservation {self_preservation}   \
             state {same}"
        )
    }

    fn nodes(&self) -> Vec<Line<'static>> {
        let nodes = self.reading.cluster.iter().flat_map(|cluster| &cluster.nodes);
        let mut table =
            Table::new(&["NODE", "ROLE", ">APPLIED", ">LAG", "STATE HASH", "ADDRESS", "VERSION"]);
        nodes.for_each(|node| node_row(&mut table, node));
        lines_of(table, None)
    }

    fn title(&self, part: Part, text: &str) -> Line<'static> {
        let mark = if self.view.part == part { ">" } else { " " };
        format!("{mark} {text}").bold().into()
    }

    fn apps(&self, rows: usize) -> Vec<Line<'static>> {
        let mut apps: Vec<&AppStatus> = self.reading.apps.iter().collect();
        match self.view.sort {
            // The API returns the apps sorted by name.
            Sort::Name => {}
            Sort::Instances => apps.sort_by_key(|app| std::cmp::Reverse(app.counts.total())),
            Sort::Changes => apps.sort_by_key(|app| std::cmp::Reverse(app.changes)),
            Sort::Suspect => apps.sort_by_key(|app| std::cmp::Reverse(app.counts.suspect)),
        }
        let first = self.view.first(Part::Apps, apps.len(), rows);
        let columns = ["APP", ">INSTANCES", ">UP", ">SUSPECT", ">UNHEALTHY", ">OTHER", ">CHANGES"];
        let mut table = Table::new(&columns);
        for app in apps.iter().skip(first).take(rows) {
            let CountsView { up, suspect, starting, unhealthy, draining, maintenance } = app.counts;
            let other = starting.saturating_add(draining).saturating_add(maintenance);
            let (all, changes) = (app.counts.total(), app.changes);
            table.row(&[&app.app, &all, &up, &suspect, &unhealthy, &other, &changes]);
        }
        let count = counted(apps.len(), self.reading.more_apps);
        let title = format!("Apps: {count}, by {}", self.view.sort.label());
        lines_of(table, Some(self.title(Part::Apps, &title)))
    }

    fn sets(&self, rows: usize) -> Vec<Line<'static>> {
        let sets = &self.reading.sets;
        let first = self.view.first(Part::Sets, sets.len(), rows);
        let columns = [
            "SHARD SET",
            "WORKERS",
            ">SHARDS",
            ">ASSIGNED",
            ">MOVING",
            ">UNASSIGNED",
            ">SUSPECT",
            ">AVAILABLE",
        ];
        let mut table = Table::new(&columns);
        for set in sets.iter().skip(first).take(rows) {
            table.row(&[
                &set.set,
                &set.workers,
                &set.counts.shards,
                &set.counts.assigned,
                &set.counts.pending,
                &set.counts.unassigned,
                &set.counts.suspect,
                &set.counts.available_workers,
            ]);
        }
        let count = counted(sets.len(), self.reading.more_sets);
        lines_of(table, Some(self.title(Part::Sets, &format!("Shard sets: {count}"))))
    }

    fn events(&self, rows: usize) -> Vec<Line<'static>> {
        let events = &self.reading.events;
        let first = self.view.first(Part::Events, events.len(), rows);
        let mut lines = vec![Line::default(), self.title(Part::Events, "Last events")];
        let shown = events.iter().skip(first).take(rows);
        lines.extend(shown.map(|event| row(event, false)));
        lines
    }
}

fn counted(count: usize, more: bool) -> String {
    let more = if more { " and more" } else { "" };
    format!("{count}{more}")
}

fn instances(counts: CountsView) -> Line<'static> {
    let mut line = Line::from(format!("instances {}: ", counts.total()));
    // A line of 80 columns has no room for all states.
    let is_shown = |(state, count): &(State, u64)| *count > 0 || state.is_in_service();
    for (state, count) in counts.by_state().into_iter().filter(is_shown) {
        let state = state.as_str();
        let style = if count > 0 { state_style(state) } else { Style::new() };
        line.extend([Span::styled(format!("{state} {count}"), style), Span::raw("   ")]);
    }
    line
}

fn self_preservation(scope: &PreservedScopeView) -> String {
    let PreservedScopeView { app, alarm, evictions_per_minute: rate, .. } = scope;
    let whose = app.as_ref().map_or_else(|| alarm.scope.clone(), |app| format!("app {app}"));
    let (missing, of, whose) = (alarm.missing, alarm.of, escaped(&whose));
    format!(
        "self-preservation: {missing} of {of} instances expired ({whose}), {rate:?} evictions/min"
    )
}

fn node_row(table: &mut Table, node: &MemberView) {
    let role = node.role.map_or("unreachable", Role::as_str);
    let (applied, lag) = (or_dash(node.applied), or_dash(node.lag));
    let (hash, version) = (or_dash(node.state_hash), or_dash(node.version.as_ref()));
    table.row(&[&node.id, &role, &applied, &lag, &hash, &node.api, &version]);
}

/// Returns a blank line, the title, if any, and the table.
fn lines_of(mut table: Table, title: Option<Line<'static>>) -> Vec<Line<'static>> {
    let mut lines = vec![Line::default()];
    lines.extend(title);
    lines.extend(table.next_lines());
    lines
}

#[cfg(test)]
mod tests {
    use ratatui::text::Text;
    use roster_client::Error;

    use super::*;

    fn reading() -> Reading {
        let app =
            |name: &str| AppStatus { app: name.into(), counts: CountsView::default(), changes: 0 };
        let apps = ["a", "b", "c"].map(app).to_vec();
        Reading { apps, ..Reading::without(&Error::Invalid("nobody answers".into())) }
    }

    #[test]
    fn after_scrolling_past_the_end_one_step_back_has_an_effect() {
        let (reading, height) = (reading(), 0);
        let mut view = View::default();
        view.scroll_by(100);
        view.clamp_scroll(&reading, height);
        assert_eq!(view.first(Part::Apps, 3, 1), 2, "the last app is seen");
        view.scroll_by(-1);
        assert_eq!(view.first(Part::Apps, 3, 1), 1);
    }

    #[test]
    fn the_smallest_terminal_shows_one_line_and_incomplete_data_is_marked() {
        let mut reading = reading();
        assert_eq!(Frame { reading: &reading, view: &View::default() }.lines(1).len(), 1);
        let all = |reading: &Reading| {
            Text::from(Frame { reading, view: &View::default() }.all_lines()).to_string()
        };
        assert!(all(&reading).contains("Apps: 3, by"));
        reading.more_apps = true;
        assert!(all(&reading).contains("Apps: 3 and more, by"));
        assert!(all(&reading).contains("no newer data: nobody answers"));
    }
}
