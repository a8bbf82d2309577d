//! Checks that the reference page of the limits names constants that exist.

use std::fs;

use crate::run::root;

#[test]
fn every_limit_on_the_reference_page_is_in_the_source() {
    let page = fs::read_to_string(root().join("docs/reference/limits.md")).expect("the page");
    let mut checked = 0;
    for row in page.lines().filter(|line| line.ends_with(".rs` |")) {
        // The last cell lists constants, each group followed by the file that defines it.
        let cell = row.rsplit('|').nth(1).expect("a cell");
        let mut source = String::new();
        let quoted = Vec::from_iter(cell.split('`').skip(1).step_by(2));
        for word in quoted.into_iter().rev() {
            if word.ends_with(".rs") {
                source = fs::read_to_string(root().join(word)).expect(word);
            } else {
                assert!(source.contains(&format!("const {word}:")), "no constant {word}: {row}");
                checked += 1;
            }
        }
    }
    assert!(checked > 0, "the page names no constant");
}
