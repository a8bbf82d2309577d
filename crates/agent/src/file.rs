//! Reads service files: Roster's own TOML format, and Consul's JSON and HCL formats. See
//! `deploy/agent.toml` for an example.

mod consul;
mod content;
mod toml;

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs::{self, Metadata};
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::process::geteuid;

use crate::checks::Check;
use crate::error::AgentError;
use crate::service::{HOST_CHECKS_MAX, Service};

/// Maximum size of a service file.
const FILE_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Maximum number of service files in a directory.
const FILES_MAX: usize = 10_000;

/// The definitions read from a set of service files.
#[derive(Clone, Debug, Default)]
pub struct Definitions {
    pub services: Vec<Service>,
    /// The checks of the host itself, each with an id.
    pub host_checks: Vec<Check>,
    /// Warnings about ignored settings, each formatted as `FILE:LINE: MESSAGE`. They never include
    /// a setting's value, which may be secret.
    pub without_effect: Vec<String>,
}

#[derive(Clone, Copy, PartialEq)]
enum Format {
    Toml,
    Json,
    Hcl,
}

impl Format {
    fn of(path: &Path) -> Option<Self> {
        match path.extension().and_then(OsStr::to_str)? {
            "toml" => Some(Self::Toml),
            "json" => Some(Self::Json),
            "hcl" => Some(Self::Hcl),
            _ => None,
        }
    }
}

/// A line of a file, counted from 1.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Location<'a> {
    path: &'a Path,
    line: usize,
}

impl Location<'_> {
    fn error(self, problem: String) -> AgentError {
        AgentError::InFile { path: self.path.into(), line: self.line, problem }
    }
}

impl std::fmt::Display for Location<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}:{}", self.path.display(), self.line)
    }
}

/// Reads the service files at `paths`. For a directory, reads its `*.toml`, `*.json` and `*.hcl`
/// files in name order. An explicitly named file with any other extension is parsed as TOML.
///
/// # Errors
/// Fails if a file cannot be read or is invalid. Errors in a file's content are formatted as
/// `FILE:LINE: PROBLEM`.
///
/// Also fails if an untrusted file defines a check that runs a command or reads a file. A file is
/// untrusted if it is world-writable, or if its owner is neither root nor the current user. The
/// same rule applies to a directory in `paths`, and makes all its files untrusted.
pub fn read(paths: &[impl AsRef<Path>]) -> Result<Definitions, AgentError> {
    let mut files = Vec::new();
    for path in paths.iter().map(AsRef::as_ref) {
        let metadata = fs::metadata(path).map_err(|e| AgentError::io("read", path, e))?;
        let found = if metadata.is_dir() { files_in(path)? } else { vec![path.into()] };
        // Anyone who can write to the directory could add a symlink to any file owned by root.
        let open_dir = (metadata.is_dir() && !is_trusted(&metadata)).then_some(path);
        files.extend(found.into_iter().map(|file| (file, open_dir)));
    }
    let mut merged = MergedDefinitions::default();
    files.iter().try_for_each(|(file, open_dir)| merged.add(file, *open_dir))?;
    merged.end()
}

fn files_in(dir: &Path) -> Result<Vec<PathBuf>, AgentError> {
    let failed = |e| AgentError::io("read", dir, e);
    let mut files = Vec::new();
    for entry in fs::read_dir(dir).map_err(failed)? {
        let path = entry.map_err(failed)?.path();
        // Keep dangling symlinks, so that reading them reports an error.
        if Format::of(&path).is_some() && fs::metadata(&path).map_or(true, |it| it.is_file()) {
            files.push(path);
        }
        if files.len() > FILES_MAX {
            return Err(failed(io::Error::other(format!(
                "the directory contains more than {FILES_MAX} service files"
            ))));
        }
    }
    files.sort();
    Ok(files)
}

fn read_file(path: &Path) -> io::Result<(Metadata, String)> {
    let file = fs::File::open(path)?;
    let mut bytes = Vec::new();
    (&file).take(FILE_BYTES_MAX as u64 + 1).read_to_end(&mut bytes)?;
    if bytes.len() > FILE_BYTES_MAX {
        let why = format!(
            "the file contains more than {FILE_BYTES_MAX} bytes; split it into smaller files, and \
             pass their directory to --file"
        );
        return Err(io::Error::other(why));
    }
    Ok((file.metadata()?, String::from_utf8(bytes).map_err(io::Error::other)?))
}

fn is_trusted(metadata: &Metadata) -> bool {
    [0, geteuid().as_raw()].contains(&metadata.uid()) && metadata.mode() & 0o002 == 0
}

/// The definitions accumulated from the files read so far.
#[derive(Default)]
struct MergedDefinitions<'a> {
    /// The services, keyed by id.
    services: BTreeMap<String, (Location<'a>, Format, Service)>,
    checks: Vec<(Location<'a>, (Option<String>, Check))>,
    without_effect: Vec<(Location<'a>, String)>,
}

impl<'a> MergedDefinitions<'a> {
    /// Reads one file and adds its definitions.
    ///
    /// If other users can modify the directory that contains the file, pass that directory as
    /// `open_dir`. The file is then untrusted, and is rejected if it contains a privileged setting.
    fn add(&mut self, path: &'a Path, open_dir: Option<&Path>) -> Result<(), AgentError> {
        let (metadata, text) = read_file(path).map_err(|e| AgentError::io("read", path, e))?;
        let ends: Vec<_> = text.match_indices('\n').map(|(at, _)| at).collect();
        let location =
            |at: usize| Location { path, line: 1 + ends.partition_point(|end| *end < at) };
        let format = Format::of(path).unwrap_or(Format::Toml);
        let content = match format {
            Format::Toml => toml::parse(&text),
            Format::Json => consul::parse_json(&text),
            Format::Hcl => consul::parse_hcl(&text),
        };
        let content = content.map_err(|(at, problem)| location(at).error(problem))?;
        let open = (!is_trusted(&metadata)).then_some(path).or(open_dir);
        if let Some((open, at)) = open.zip(content.first_privileged()) {
            let path = path.into();
            let line = location(at).line;
            return Err(AgentError::Untrusted { path, line, open: open.into() });
        }
        for (at, service) in content.services {
            self.add_service(location(at), format, service)?;
        }
        self.checks.extend(content.checks.into_iter().map(|(at, it)| (location(at), it)));
        self.without_effect
            .extend(content.without_effect.into_iter().map(|(at, it)| (location(at), it)));
        Ok(())
    }

    /// Adds a service. If two Consul files define the same id, the later one wins, as in Consul. A
    /// duplicate id that involves a TOML file is an error.
    fn add_service(
        &mut self,
        location: Location<'a>,
        format: Format,
        service: Service,
    ) -> Result<(), AgentError> {
        service.validate().map_err(|error| location.error(error.message))?;
        let id = service.id().to_owned();
        match self.services.insert(id.clone(), (location, format, service)) {
            Some((earlier, of_earlier, _)) if [format, of_earlier].contains(&Format::Toml) => {
                return Err(location.error(format!(
                    "an earlier service has the id {id:?}, at {earlier}; set another `id`"
                )));
            }
            Some((earlier, ..)) => self.without_effect.push((
                earlier,
                format!(
                    "this definition of the service {id:?} is ignored, because the definition at \
                     {location} has the same id"
                ),
            )),
            None => {}
        }
        Ok(())
    }

    fn end(mut self) -> Result<Definitions, AgentError> {
        let mut check_ids = BTreeSet::new();
        let mut claim = |location: Location<'_>, id: String| {
            let taken = || {
                location.error(format!("the check id {id:?} is already in use; set a unique `id`"))
            };
            check_ids.insert(id.clone()).then_some(()).ok_or_else(taken)
        };
        let mut in_order: Vec<_> = self.services.values().collect();
        in_order.sort_by_key(|(location, ..)| *location);
        for (location, _, service) in in_order {
            service.named_checks().try_for_each(|(id, _)| claim(*location, id))?;
        }
        let mut host_checks = Vec::new();
        for (location, (id, check)) in self.checks {
            let Some(id) = id else {
                claim(location, check.id.clone().unwrap_or_default())?;
                if host_checks.len() == HOST_CHECKS_MAX {
                    return Err(
                        location.error(format!("a host may have at most {HOST_CHECKS_MAX} checks"))
                    );
                }
                host_checks.push(check);
                continue;
            };
            let unknown = || location.error(format!("no file has a service with the id {id:?}"));
            let (.., service) = self.services.get_mut(&id).ok_or_else(unknown)?;
            claim(location, check.id.clone().unwrap_or_default())?;
            // Fix the ids of the existing checks first, because default ids depend on the number of
            // checks.
            let own = service.named_checks().map(|(id, it)| Check { id: Some(id), ..it.clone() });
            service.checks = own.chain([check]).collect();
            service.validate().map_err(|error| location.error(error.message))?;
        }
        self.without_effect.sort();
        let line = |(location, text)| format!("{location}: {text}");
        Ok(Definitions {
            services: self.services.into_values().map(|(.., service)| service).collect(),
            host_checks,
            without_effect: self.without_effect.into_iter().map(line).collect(),
        })
    }
}
