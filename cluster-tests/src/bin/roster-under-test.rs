//! The `roster` program for tests: the process ends with the test that started it, even if that
//! test is killed. Cargo gives a test the paths of its own package's programs only, so this one
//! links the library of the package `roster`.

fn main() -> std::process::ExitCode {
    #[cfg(target_os = "linux")]
    if let Err(e) =
        rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL))
    {
        eprintln!("roster-under-test: cannot tie its life to the test: {e}");
    }
    roster::main()
}
