//! The format of a snapshot file. Numbers are big endian.
//!
//! ```text
//! "ROSTSNAP" | format u32
//! block: the header, msgpack with field names: log id, membership, state hash, cluster version,
//!        a summary, whether the following blocks are compressed, the parameters of a restore,
//!        and the build that wrote the file
//! block: records, msgpack, one after the other; sessions and instances have no field names
//! ...
//! 0 u32 | number of records u64 | XXH64 of all preceding bytes u64
//! block = length u32 (never 0) | XXH64 of the bytes u64 | bytes
//! compressed bytes = length of the records u32, little endian | LZ4 block
//! ```
//!
//! A reader verifies the checksum of each block before it decodes the block. At the end, it
//! verifies the checksum of the whole file and checks that there is no trailing data. It also
//! checks that the loaded state matches the state hash in the header.
//!
//! Every future format must keep the magic bytes, the format number, the header block with its
//! fields `written_by` and `summary`, and the checksum at the end. With these, any version of
//! Roster can tell a damaged file from a file written by another version. It can also store backups
//! written by a later version.
//!
//! Restoring a backup converts its records into the state of a new cluster. The new cluster's first
//! snapshot contains the backup's blocks unchanged, because copying them is much faster than
//! encoding the converted state. The header holds the parameters for the conversion, such as the
//! new starting revision. Every node performs the conversion when it loads the file.

use std::fs::File;
use std::hash::Hasher;
use std::io::{self, BufReader, Read, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::mpsc::{self, SyncSender};
use std::thread;

use lz4_flex::block::{compress_prepend_size, decompress_size_prepended};
use serde::{Deserialize, Serialize};
use twox_hash::XxHash64;

use super::DiskError;
use crate::raft_types::{LogId, SnapshotMeta, StoredMembership};
use crate::version::{AppliedState, LoadProgress};
use roster_registry::binary::{Binary, OtherVersion, ensure_cluster_version};
use roster_registry::catalog::{
    Catalog, CatalogBuilder, HashedRecords, Inconsistent, Record, Restore, Restorer,
};
use roster_registry::msgpack;
use roster_registry::names::Revision;
use roster_registry::version::Version;

const MAGIC: [u8; 8] = *b"ROSTSNAP";
const FORMAT: u32 = 1;

/// The target size of a block of records in bytes. Once a block reaches this size, the next record
/// starts a new block. Also used as the size of the read buffer.
const BLOCK_BYTES: usize = 256 * 1024;

/// The maximum number of threads that decode blocks. More would not help, since a single thread
/// inserts the decoded records into the state.
const THREADS_MAX: usize = 8;

/// The capacity, in blocks, of the input and output queues of each thread in a [`thread_pool`].
const BLOCKS_AHEAD: usize = 2;

const WRONG_HASH: &str = "its records do not match its state hash";

/// The metadata of a snapshot.
#[derive(Serialize, Deserialize)]
struct Header {
    applied: Option<LogId>,
    membership: StoredMembership,
    state_hash: u64,
    /// Backups are compressed. Periodic snapshots are not, since they are written and loaded often.
    is_compressed: bool,
    /// The revision and the number of apps, instances and other objects. The summary makes it
    /// possible to describe a backup without decoding its records.
    summary: Summary,
    /// The restore parameters, present only in the first snapshot of a restored cluster. That
    /// snapshot's records are copied unchanged from the backup. The reader must use these
    /// parameters to convert the records into the new cluster's initial state.
    restored: Option<Restored>,
    /// The cluster version at which the file was written. A binary that does not support this
    /// version cannot read the records, and rejects the file.
    cluster_version: u32,
    #[serde(default)]
    written_by: Option<Binary>,
}

/// The header fields that are present in every version of the format.
#[derive(Deserialize)]
struct Signature {
    written_by: Option<Binary>,
    summary: Summary,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
struct Restored {
    restore: Restore,
    /// The state hash of the backup.
    backup_hash: u64,
}

impl Header {
    /// Returns the header for an uncompressed snapshot of `state`.
    fn of(state: &AppliedState) -> Self {
        Self {
            applied: state.applied,
            membership: state.membership.clone(),
            state_hash: state.version.catalog.state_hash(),
            is_compressed: false,
            summary: Summary::of(&state.version),
            restored: None,
            cluster_version: state.version.catalog.clock().cluster_version,
            written_by: Some(Binary::this()),
        }
    }

    /// Returns the expected hash of the records in this file, which is normally `state_hash`. The
    /// first snapshot of a restored cluster contains the backup's records unchanged, so the
    /// backup's hash is returned for that snapshot.
    fn records_hash(&self) -> u64 {
        self.restored.map_or(self.state_hash, |restored| restored.backup_hash)
    }

    /// Adjusts the `restore` options so that discarded access tokens are not brought back.
    ///
    /// If this file was created by an earlier restore that discarded the tokens, the file still
    /// contains the token records. In that case, this method sets `keeps_tokens` to false.
    fn without_dropped_tokens(&self, restore: Restore) -> Restore {
        let has_tokens = self.restored.is_none_or(|earlier| earlier.restore.keeps_tokens);
        Restore { keeps_tokens: restore.keeps_tokens && has_tokens, ..restore }
    }
}

/// An overview of a backup: its revision, its time, and counts of its content. Stored in the
/// header, so it can be read without decoding any records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Summary {
    pub revision: Revision,
    /// The revision just before the cluster's first log entry. This value also identifies the
    /// cluster. A recreated or restored cluster gets a different value, even if its nodes have the
    /// same addresses as before (invariant S15).
    pub began_after: Revision,
    /// The leader's wall clock at the last change, in milliseconds since 1970.
    pub changed_at_ms: u64,
    pub cluster_version: u32,
    pub apps: u64,
    pub instances: u64,
    pub shard_sets: u64,
    pub tokens: u64,
    /// Missing in files of version 0.1.
    #[serde(default)]
    pub keys: u64,
}

impl Summary {
    pub fn of(version: &Version) -> Self {
        let catalog = &version.catalog;
        Self {
            revision: version.revision(),
            began_after: catalog.clock().began_after,
            changed_at_ms: catalog.clock().wall_ms,
            cluster_version: catalog.clock().cluster_version,
            apps: catalog.app_count() as u64,
            instances: catalog.instance_count(),
            shard_sets: catalog.shard_sets().count() as u64,
            tokens: catalog.access().tokens.len() as u64,
            keys: catalog.key_count() as u64,
        }
    }
}

/// The length of a file and the XXH64 of all its bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct FileChecksum {
    pub bytes: u64,
    pub checksum: u64,
}

/// A reader or writer that counts and hashes the bytes passing through.
pub(super) struct Checksummed<T> {
    inner: T,
    hash: XxHash64,
    bytes: u64,
}

impl<T> Checksummed<T> {
    pub fn new(inner: T) -> Self {
        Self { inner, hash: XxHash64::with_seed(0), bytes: 0 }
    }

    pub fn sum(&self) -> FileChecksum {
        FileChecksum { bytes: self.bytes, checksum: self.hash.finish() }
    }

    pub fn inner(&self) -> &T {
        &self.inner
    }

    pub fn count(&mut self, bytes: &[u8]) {
        self.hash.write(bytes);
        self.bytes += bytes.len() as u64;
    }
}

impl<T: Write> Write for Checksummed<T> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.inner.write(bytes)?;
        self.count(&bytes[..written]);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

impl<T: Read> Read for Checksummed<T> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        let read = self.inner.read(bytes)?;
        self.count(&bytes[..read]);
        Ok(read)
    }
}

/// Writes `state` to `file` as a snapshot.
pub(super) fn write(
    file: impl Write,
    state: &AppliedState,
    is_compressed: bool,
) -> io::Result<FileChecksum> {
    let mut encoder = Encoder::new(file, state, is_compressed)?;
    let mut records = state.version.catalog.records();
    loop {
        if let Some(sum) = encoder.write_block(&mut records)? {
            return Ok(sum);
        }
    }
}

/// Writes a snapshot block by block.
pub(super) struct Encoder<W> {
    out: Checksummed<W>,
    is_compressed: bool,
    block: Vec<u8>,
    records: u64,
}

impl<W: Write> Encoder<W> {
    /// Creates an encoder and writes the file's header.
    pub fn new(file: W, state: &AppliedState, is_compressed: bool) -> io::Result<Self> {
        Ok(Self {
            out: write_header(file, &Header { is_compressed, ..Header::of(state) })?,
            is_compressed,
            // Leaves space for the last record, which takes the block beyond `BLOCK_BYTES`.
            block: Vec::with_capacity(2 * BLOCK_BYTES),
            records: 0,
        })
    }

    /// Writes a block with the next records. If no records are left, writes the footer instead and
    /// returns the file's checksum.
    pub fn write_block(
        &mut self,
        records: &mut impl Iterator<Item = Record>,
    ) -> io::Result<Option<FileChecksum>> {
        let Self { out, block, .. } = self;
        block.clear();
        while block.len() < BLOCK_BYTES
            && let Some(record) = records.next()
        {
            encode(block, &record)?;
            self.records += 1;
        }
        if block.is_empty() {
            return write_footer(out, self.records).map(Some);
        }
        if self.is_compressed {
            write_block(out, &compress_prepend_size(block))?;
        } else {
            write_block(out, block)?;
        }
        Ok(None)
    }

    pub fn file(&mut self) -> &mut W {
        &mut self.out.inner
    }
}

/// Writes the first snapshot of a restored cluster by copying the blocks of the backup at `path`.
/// `state` must have been restored from the same backup, using the same `restore` parameters.
pub(super) fn write_restored(
    file: impl Write,
    state: &AppliedState,
    (path, backup): (&Path, &File),
    restore: Restore,
) -> io::Result<FileChecksum> {
    let mut input = Checked::new(path, backup);
    let source = input.header()?;
    let header = Header {
        is_compressed: source.is_compressed,
        restored: Some(Restored {
            restore: source.without_dropped_tokens(restore),
            backup_hash: source.records_hash(),
        }),
        ..Header::of(state)
    };
    let mut out = write_header(file, &header)?;
    while let Some(block) = input.block()? {
        write_block(&mut out, &block.bytes)?;
    }
    write_footer(&mut out, input.footer()?.records)
}

fn write_header<W: Write>(file: W, header: &Header) -> io::Result<Checksummed<W>> {
    let mut out = Checksummed::new(file);
    out.write_all(&MAGIC)?;
    out.write_all(&FORMAT.to_be_bytes())?;
    write_block(&mut out, &rmp_serde::to_vec_named(header).map_err(io::Error::other)?)?;
    Ok(out)
}

fn write_footer(out: &mut Checksummed<impl Write>, records: u64) -> io::Result<FileChecksum> {
    out.write_all(&0_u32.to_be_bytes())?;
    out.write_all(&records.to_be_bytes())?;
    let checksum = out.sum().checksum;
    out.write_all(&checksum.to_be_bytes())?;
    out.flush()?;
    Ok(out.sum())
}

fn encode(block: &mut Vec<u8>, record: &Record) -> io::Result<()> {
    match record {
        // Write sessions and instances without field names. There may be millions of them, and the
        // names would be a quarter of their bytes.
        Record::Session { .. } | Record::Instance { .. } => msgpack::write(block, record),
        _ => msgpack::write_named(block, record),
    }
    .map_err(io::Error::other)
}

fn write_block(out: &mut impl Write, block: &[u8]) -> io::Result<()> {
    let length = u32::try_from(block.len()).map_err(io::Error::other)?;
    out.write_all(&length.to_be_bytes())?;
    out.write_all(&XxHash64::oneshot(0, block).to_be_bytes())?;
    out.write_all(block)
}

/// Reads a file from the start, independently of the position of other readers.
struct FromStart<'a> {
    file: &'a File,
    offset: u64,
}

impl Read for FromStart<'_> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        let read = self.file.read_at(bytes, self.offset)?;
        self.offset += read as u64;
        Ok(read)
    }
}

/// A file reader that tracks its offset, so that errors can report where the file is damaged.
struct Checked<'a> {
    path: &'a Path,
    file: &'a File,
    input: Checksummed<BufReader<FromStart<'a>>>,
}

/// A progress callback, called after each block has been read.
pub(super) type OnProgress<'a> = &'a dyn Fn(LoadProgress);

/// Runs the `read` callback on the file. If the callback reports damage but the file matches its
/// overall checksum, another version of Roster must have written the file. In that case the error
/// is converted to [`OtherVersion`].
fn reading<T>(
    path: &Path,
    file: &File,
    read: impl FnOnce(Checked<'_>) -> Result<T, DiskError>,
) -> Result<T, DiskError> {
    match read(Checked::new(path, file)) {
        Err(DiskError::Damaged { what, .. }) if Checked::new(path, file).is_intact()? => {
            let writer = Checked::new(path, file).signature().ok().and_then(|it| it.written_by);
            Err(OtherVersion::new(path.display(), what).written_by(writer).into())
        }
        other => other,
    }
}

/// Reads and verifies a whole snapshot.
pub(super) fn read(
    path: &Path,
    file: &File,
    on_progress: OnProgress<'_>,
) -> Result<(AppliedState, FileChecksum), DiskError> {
    reading(path, file, |mut input| {
        let header = input.header()?;
        let (catalog, sum) = match header.restored {
            None => read_catalog(input, &header, on_progress)?,
            Some(Restored { restore, .. }) => {
                let (mut catalog, sum) = read_restored(input, &header, restore, on_progress)?;
                catalog.set_voters(header.membership.voter_ids().count() as u32);
                (catalog, sum)
            }
        };
        if catalog.state_hash() != header.state_hash {
            return Err(DiskError::damaged(path, sum.bytes, WRONG_HASH));
        }
        catalog.verify_records().map_err(|e| DiskError::damaged(path, sum.bytes, e))?;
        Ok((AppliedState::new(catalog, header.applied, header.membership), sum))
    })
}

/// Reads and verifies a whole backup, and converts it into the state of a new cluster. The
/// `restore` argument holds the settings for the conversion.
pub(super) fn restore(path: &Path, file: &File, restore: Restore) -> Result<Catalog, DiskError> {
    reading(path, file, |mut input| {
        let header = input.header()?;
        let (catalog, sum) =
            read_restored(input, &header, header.without_dropped_tokens(restore), &|_| {})?;
        catalog.verify_records().map_err(|e| DiskError::damaged(path, sum.bytes, e))?;
        Ok(catalog)
    })
}

/// Reads the records that follow the header, and builds the replicated state from them.
fn read_catalog(
    input: Checked<'_>,
    header: &Header,
    on_progress: OnProgress<'_>,
) -> Result<(Catalog, FileChecksum), DiskError> {
    let mut builder = CatalogBuilder::default();
    let sum = read_records(input, header, on_progress, |block| builder.add_all(block))?;
    Ok((builder.finish(), sum))
}

/// Like [`read_catalog`], but for restoring a backup into a new cluster. The revisions, session ids
/// and fencing tokens in the records are replaced with values for the new cluster.
fn read_restored(
    input: Checked<'_>,
    header: &Header,
    restore: Restore,
    on_progress: OnProgress<'_>,
) -> Result<(Catalog, FileChecksum), DiskError> {
    let path = input.path;
    let mut restorer = Restorer::new(restore);
    let sum = read_records(input, header, on_progress, |block| restorer.add_all(block))?;
    if restorer.backup_hash() != header.records_hash() {
        return Err(DiskError::damaged(path, sum.bytes, WRONG_HASH));
    }
    Ok((restorer.finish().map_err(|e| DiskError::damaged(path, sum.bytes, e))?, sum))
}

/// Verifies every byte of a backup by its checksums, without decoding the records.
pub(super) fn verify(path: &Path, file: &File) -> Result<Summary, DiskError> {
    reading(path, file, |mut input| {
        let header = input.header()?;
        while let Some(block) = input.block()? {
            block.verify(path)?;
        }
        input.footer()?;
        Ok(header.summary)
    })
}

/// Returns the summary from a snapshot file's header. Only the header is read and verified. Works
/// with every version of the file format.
pub(super) fn summary(path: &Path, file: &File) -> Result<Summary, DiskError> {
    Ok(Checked::new(path, file).signature()?.summary)
}

/// Reads all records. One thread reads blocks from the file, a pool of threads verifies and decodes
/// them, and the calling thread passes the records to the `add` callback.
fn read_records(
    input: Checked<'_>,
    header: &Header,
    on_progress: OnProgress<'_>,
    mut add: impl FnMut(HashedRecords) -> Result<(), Inconsistent>,
) -> Result<FileChecksum, DiskError> {
    let path = input.path;
    let of = expected_records(input.file);
    let mut records = 0;
    let ended = thread::scope(|scope| {
        let decode = |block: Block| block.decode(path, header.is_compressed);
        let (decoders, decoded) = thread_pool(scope, decode);
        let reader = scope.spawn(move || input.distribute(&decoders));
        for block in decoded {
            let Decoded { at, counted } = block?;
            records += counted.len() as u64;
            add(counted).map_err(|e| DiskError::damaged(path, at, e))?;
            on_progress(LoadProgress { records, of });
        }
        reader.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })?;
    if ended.records != records {
        let what = format!("it has {records} records, not {}", ended.records);
        return Err(DiskError::damaged(path, ended.sum.bytes, what));
    }
    Ok(ended.sum)
}

/// Reads the record count from the file's footer, or returns 0 if that fails. The count is not
/// verified, and only serves to show progress.
fn expected_records(file: &File) -> u64 {
    let mut records = [0; 8];
    let length = file.metadata().map_or(0, |metadata| metadata.len());
    match file.read_exact_at(&mut records, length.saturating_sub(16)) {
        Ok(()) => u64::from_be_bytes(records),
        Err(_) => 0,
    }
}

/// A block as stored in the file.
struct Block {
    /// The offset of the block's bytes in the file.
    at: u64,
    checksum: u64,
    bytes: Vec<u8>,
}

struct Decoded {
    at: u64,
    counted: HashedRecords,
}

/// Starts one thread per core, up to [`THREADS_MAX`], each of which applies `work` to blocks. The
/// caller must send the blocks to the threads round-robin; the iterator then returns the results in
/// the order of the blocks. The threads end when the senders or the iterator are dropped.
fn thread_pool<'scope, In: Send + 'scope, Out: Send + 'scope>(
    scope: &'scope thread::Scope<'scope, '_>,
    work: impl Fn(In) -> Out + Copy + Send + 'scope,
) -> (Vec<SyncSender<In>>, impl Iterator<Item = Out>) {
    let count = thread::available_parallelism().map_or(1, usize::from).min(THREADS_MAX);
    let start = |_| {
        let (send_block, blocks) = mpsc::sync_channel(BLOCKS_AHEAD);
        let (send_result, results) = mpsc::sync_channel(BLOCKS_AHEAD);
        scope.spawn(move || blocks.iter().all(|block| send_result.send(work(block)).is_ok()));
        (send_block, results)
    };
    let (senders, results): (_, Vec<_>) = (0..count).map(start).unzip();
    (senders, (0..count).cycle().map_while(move |worker| results[worker].recv().ok()))
}

impl Block {
    fn verify(&self, path: &Path) -> Result<(), DiskError> {
        let what = "the block that begins here has the wrong checksum";
        if XxHash64::oneshot(0, &self.bytes) == self.checksum {
            Ok(())
        } else {
            Err(DiskError::damaged(path, self.at, what))
        }
    }

    fn decode(self, path: &Path, is_compressed: bool) -> Result<Decoded, DiskError> {
        self.verify(path)?;
        let Self { at, mut bytes, .. } = self;
        let damaged = |what: &dyn std::fmt::Display| DiskError::damaged(path, at, what);
        if is_compressed {
            bytes = decompress_size_prepended(&bytes).map_err(|why| damaged(&why))?;
        }
        // If the last record is cut short, the record count in the file's footer will not match.
        let records = Record::read_all(&bytes).map_err(|why| damaged(&why))?;
        Ok(Decoded { at, counted: HashedRecords::new(records) })
    }
}

/// The record count and the checksum at the end of a file.
struct Footer {
    records: u64,
    sum: FileChecksum,
}

/// Reads only the metadata of a snapshot.
pub(super) fn read_meta(path: &Path, file: &File) -> Result<SnapshotMeta, DiskError> {
    let header = reading(path, file, |mut input| input.header())?;
    Ok(SnapshotMeta { last_log_id: header.applied, last_membership: header.membership })
}

impl<'a> Checked<'a> {
    fn new(path: &'a Path, file: &'a File) -> Self {
        let reader = BufReader::with_capacity(BLOCK_BYTES, FromStart { file, offset: 0 });
        Self { path, file, input: Checksummed::new(reader) }
    }

    fn damaged(&self, what: impl ToString) -> DiskError {
        DiskError::damaged(self.path, self.input.sum().bytes, what)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], DiskError> {
        let mut bytes = [0; N];
        self.fill(&mut bytes)?;
        Ok(bytes)
    }

    fn fill(&mut self, bytes: &mut [u8]) -> Result<(), DiskError> {
        match self.input.read_exact(bytes) {
            Err(e) if e.kind() == io::ErrorKind::UnexpectedEof => {
                Err(self.damaged("it ends too early"))
            }
            result => result.map_err(DiskError::io("read", self.path)),
        }
    }

    /// Reads the start of the file, and returns the format number and the encoded header.
    fn preamble(&mut self) -> Result<(u32, Vec<u8>), DiskError> {
        if self.array()? != MAGIC {
            return Err(self.damaged("it is not a snapshot file"));
        }
        let format = u32::from_be_bytes(self.array()?);
        let block = self.block()?.ok_or_else(|| self.damaged("it has no header"))?;
        if XxHash64::oneshot(0, &block.bytes) != block.checksum {
            return Err(self.damaged("its header has the wrong checksum"));
        }
        Ok((format, block.bytes))
    }

    fn header(&mut self) -> Result<Header, DiskError> {
        let (format, bytes) = self.preamble()?;
        if format != FORMAT {
            return Err(
                self.damaged(format!("unsupported format version {format} (expected {FORMAT})"))
            );
        }
        let header: Header = rmp_serde::from_slice(&bytes).map_err(|e| self.damaged(e))?;
        ensure_cluster_version(header.cluster_version).map_err(|why| self.damaged(why))?;
        Ok(header)
    }

    fn signature(mut self) -> Result<Signature, DiskError> {
        let (_, header) = self.preamble()?;
        rmp_serde::from_slice(&header).map_err(|e| self.damaged(e))
    }

    /// Returns whether the file ends with the checksum of all its other bytes.
    fn is_intact(&mut self) -> Result<bool, DiskError> {
        let failed = || DiskError::io("read", self.path);
        let Some(content) = self.file.metadata().map_err(failed())?.len().checked_sub(8) else {
            return Ok(false);
        };
        io::copy(&mut self.input.by_ref().take(content), &mut io::sink()).map_err(failed())?;
        Ok(self.input.sum().checksum == u64::from_be_bytes(self.array()?))
    }

    /// Reads the next block without verifying its checksum. Returns `None` at the end marker, which
    /// is a block length of zero.
    fn block(&mut self) -> Result<Option<Block>, DiskError> {
        let length = u32::from_be_bytes(self.array()?) as usize;
        if length == 0 {
            return Ok(None);
        }
        let checksum = u64::from_be_bytes(self.array()?);
        let at = self.input.sum().bytes;
        let file = self.file.metadata().map_err(DiskError::io("read", self.path))?;
        if at + length as u64 > file.len() {
            return Err(DiskError::damaged(self.path, file.len(), "it ends too early"));
        }
        let mut bytes = vec![0; length];
        self.fill(&mut bytes)?;
        Ok(Some(Block { at, checksum, bytes }))
    }

    /// Sends all blocks to the decoders round-robin, then verifies the footer. Stops early if a
    /// decoder has exited after an error, which [`read_records`] then reports.
    fn distribute(mut self, decoders: &[SyncSender<Block>]) -> Result<Footer, DiskError> {
        for decoder in decoders.iter().cycle() {
            let Some(block) = self.block()? else { break };
            if decoder.send(block).is_err() {
                break;
            }
        }
        self.footer()
    }

    fn footer(&mut self) -> Result<Footer, DiskError> {
        let records = u64::from_be_bytes(self.array()?);
        let found = self.input.sum().checksum;
        if u64::from_be_bytes(self.array()?) != found {
            return Err(self.damaged("it has the wrong checksum"));
        }
        match self.input.read(&mut [0]).map_err(DiskError::io("read", self.path))? {
            0 => Ok(Footer { records, sum: self.input.sum() }),
            _more => Err(self.damaged("it has trailing data")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A ring is a single record with up to a million ids, so blocks can be very large.
    #[test]
    fn a_block_of_any_size_is_read_back() {
        let block = vec![7; 65 << 20];
        let file = tempfile::tempfile().expect("a file");
        write_block(&mut &file, &block).expect("it is written");
        let read = Checked::new(Path::new("file"), &file).block().expect("it is read");
        assert!(read.is_some_and(|read| read.bytes == block));
    }
}
