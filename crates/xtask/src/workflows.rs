//! Checks that every task referenced in the GitHub Actions workflows exists.

use std::fs;

use crate::find;
use crate::run::root;

#[test]
fn the_workflows_name_only_tasks_that_exist() {
    let mut named = 0;
    for file in fs::read_dir(root().join(".github/workflows")).expect("the directory exists") {
        let path = file.expect("the directory can be read").path();
        let text = fs::read_to_string(&path).expect("it is text");
        let rests = ["cargo xtask ", "--may-skip "].iter().flat_map(|it| text.split(it).skip(1));
        let words = rests.filter_map(|rest| rest.split_whitespace().next());
        for name in words.flat_map(|word| word.split(',')).filter(|name| *name != "nightly") {
            if let Err(error) = find(name) {
                panic!("{}: {error}", path.display());
            }
            named += 1;
        }
    }
    assert!(named > 0, "no workflow names a task");
}
