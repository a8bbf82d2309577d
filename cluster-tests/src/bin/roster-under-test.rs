//! The `roster` binary for tests. The process exits with the test that started it, even if that
//! test is killed. Cargo only gives a test the paths of binaries in its own package, so this
//! wrapper links the `roster` library.

fn main() -> std::process::ExitCode {
    #[cfg(target_os = "linux")]
    if let Err(e) =
        rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL))
    {
        eprintln!("roster-under-test: cannot set the parent death signal: {e}");
    }
    roster::main()
}
