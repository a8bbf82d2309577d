//! Converts OpenMetrics to the older text format of Prometheus, which names counters differently
//! and has neither units nor an end marker.

/// Converts a complete OpenMetrics exposition to the Prometheus text format. Relies on the order in
/// which prometheus-client writes each family's header: help, type, unit.
pub fn from_open_metrics(open_metrics: &str) -> String {
    let mut text = String::with_capacity(open_metrics.len());
    let mut help = None;
    for line in open_metrics.lines() {
        if line.starts_with("# HELP ") {
            help = Some(line);
        } else if let Some(named) = line.strip_prefix("# TYPE ") {
            let suffix = if named.ends_with(" counter") { "_total" } else { "" };
            if let Some(help) = help.take() {
                push_with_suffix(&mut text, "# HELP ", help, suffix);
            }
            push_with_suffix(&mut text, "# TYPE ", line, suffix);
        } else if !line.starts_with("# ") {
            text.push_str(line);
            text.push('\n');
        }
    }
    text
}

/// Appends a `# HELP` or `# TYPE` line, with `suffix` added to the metric's name.
fn push_with_suffix(text: &mut String, prefix: &str, line: &str, suffix: &str) {
    let (name, rest) = line[prefix.len()..].split_once(' ').unwrap_or_default();
    text.extend([prefix, name, suffix, " ", rest, "\n"]);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_are_described_under_the_name_of_their_samples() {
        let open_metrics = "# HELP a Sums up.\n# TYPE a counter\na_total 1\n# HELP b_seconds Lasts.\n\
                    # TYPE b_seconds gauge\n# UNIT b_seconds seconds\nb_seconds{c=\"d\"} 2.5\n# EOF\n";
        let text = "# HELP a_total Sums up.\n# TYPE a_total counter\na_total 1\n# HELP b_seconds Lasts.\n\
                    # TYPE b_seconds gauge\nb_seconds{c=\"d\"} 2.5\n";
        assert_eq!(from_open_metrics(open_metrics), text);
    }
}
