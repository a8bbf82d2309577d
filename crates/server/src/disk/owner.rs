//! Prevents users other than the owner of a data directory, especially root, from running Roster on
//! it. The node would be unable to read the files that such a user creates. It is also unsafe for
//! root to trust files that the node's user can modify.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use roster_storage::disk::LOG_DIR;
use rustix::process::geteuid;

use crate::config::ConfigError;

/// Checks that this process runs as the user who owns `dir`.
///
/// # Errors
/// Fails if another user owns the directory.
pub fn require_owner(dir: &Path) -> Result<(), ConfigError> {
    require(dir, geteuid().as_raw())
}

fn require(dir: &Path, user: u32) -> Result<(), ConfigError> {
    let owner_of = |path: &Path| fs::metadata(path).ok().map(|file| file.uid());
    // The top directory of a volume may be owned by root even if the node does not run as root. In
    // that case, use the owner of the log directory, if it exists.
    let owner = owner_of(dir).filter(|owner| *owner != 0);
    match owner.or_else(|| owner_of(&dir.join(LOG_DIR))) {
        Some(owner) if owner != user => Err(ConfigError {
            setting: format!("--data-dir {}", dir.display()),
            problem: format!(
                "the directory belongs to user {owner}, but this process runs as user {user}. \
                 Either run the command as user {owner}, run it on a copy made with `cp -r`, or \
                 transfer the directory to user {user} with `chown -R`"
            ),
        }),
        Some(_) | None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::chown;

    use super::*;

    #[test]
    fn a_directory_is_only_for_the_user_of_its_node() {
        let data = tempfile::tempdir().expect("a directory");
        let data = data.path();
        let uid = geteuid().as_raw();
        require(&data.join("new"), uid + 1).expect("it has no owner yet");
        fs::create_dir(data.join(LOG_DIR)).expect("made");
        require_owner(data).expect("the same user");
        let rejected = require(data, uid + 1).expect_err("another user").problem;
        assert!(rejected.contains(&format!("run the command as user {uid}")), "{rejected}");
        // Only root can change the owner of a file.
        if uid == 0 {
            let allowed = || [0, 1, 2].map(|user| require(data, user).is_ok());
            chown(data.join(LOG_DIR), Some(1), None).expect("another owner");
            assert_eq!(allowed(), [false, true, false]);
            fs::remove_dir(data.join(LOG_DIR)).expect("removed");
            assert_eq!(allowed(), [true; 3], "a new volume");
            chown(data, Some(2), None).expect("another owner");
            assert_eq!(allowed(), [false, false, true]);
        }
    }
}
