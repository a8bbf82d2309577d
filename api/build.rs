//! Triggers a rebuild when the dashboard's directory changes. Its files are embedded in the binary,
//! and Cargo would not otherwise notice a new file.

fn main() {
    println!("cargo::rerun-if-changed=ui");
}
