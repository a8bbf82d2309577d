//! Describes the machine on which the benchmarks run.

use std::fs;
use std::path::Path;

use serde::Serialize;

/// Load average above which the machine does not count as idle.
const BUSY_FROM: f64 = 0.5;

#[derive(Serialize)]
pub struct Machine {
    cores: usize,
    processor: String,
    memory_gib: f64,
    kernel: String,
    /// Type of the file system that holds the servers' data.
    file_system: String,
    dir: String,
    /// One-minute load average just before the benchmarks started.
    pub load_before: f64,
}

impl Machine {
    /// Reads the machine's properties. `dir` is the directory for the servers' data.
    pub fn inspect(dir: &Path) -> Self {
        let read = |path| fs::read_to_string(path).unwrap_or_default();
        let processor = read("/proc/cpuinfo");
        let processor = processor.lines().find_map(|line| line.strip_prefix("model name"));
        let memory = read("/proc/meminfo");
        let kib = memory.lines().find_map(|line| line.strip_prefix("MemTotal:"));
        let kib = kib.and_then(|text| text.split_whitespace().next()?.parse::<f64>().ok());
        Self {
            cores: std::thread::available_parallelism().map_or(0, std::num::NonZero::get),
            processor: processor.unwrap_or("unknown").trim_matches([' ', '\t', ':']).to_owned(),
            memory_gib: kib.unwrap_or(0.0) / 1024.0 / 1024.0,
            kernel: read("/proc/sys/kernel/osrelease").trim().to_owned(),
            file_system: file_system(dir).unwrap_or_else(|| "unknown".into()),
            dir: dir.display().to_string(),
            load_before: read("/proc/loadavg")
                .split(' ')
                .next()
                .and_then(|load| load.parse().ok())
                .unwrap_or(0.0),
        }
    }

    /// Returns true if other work was running before the benchmarks.
    pub fn is_busy(&self) -> bool {
        self.load_before > BUSY_FROM
    }

    /// Returns true if the data is in memory, where nothing is durable and syncs cost nothing.
    pub fn writes_to_memory(&self) -> bool {
        ["tmpfs", "ramfs"].contains(&self.file_system.as_str())
    }
}

impl std::fmt::Display for Machine {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "{} cores ({}), {:.0} GiB, Linux {}, data on {} under {}",
            self.cores, self.processor, self.memory_gib, self.kernel, self.file_system, self.dir
        )
    }
}

/// Returns the type of the file system that contains a directory. The directory belongs to the
/// longest mount point that is a prefix of its path.
fn file_system(dir: &Path) -> Option<String> {
    let dir = dir.canonicalize().ok()?;
    let mounts = fs::read_to_string("/proc/self/mounts").ok()?;
    let mounts = mounts.lines().filter_map(|line| {
        let mut fields = line.split(' ').skip(1);
        Some((fields.next()?, fields.next()?))
    });
    let above = mounts.filter(|(point, _)| dir.starts_with(point));
    above.max_by_key(|(point, _)| point.len()).map(|(_, kind)| kind.to_owned())
}
