//! The program `roster`.

fn main() -> std::process::ExitCode {
    roster::main()
}
