//! The dashboard's files are embedded, and the compiler alone does not notice a new one.

fn main() {
    println!("cargo::rerun-if-changed=ui");
}
