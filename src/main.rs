//! The `roster` binary.

fn main() -> std::process::ExitCode {
    roster::main()
}
