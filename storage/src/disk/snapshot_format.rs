//! The format of a snapshot file. Numbers are big endian.
//!
//! ```text
//! "ROSTSNAP" | format u32
//! block: the header, msgpack with field names: log id, membership, state hash, level, a summary,
//!        whether the following blocks are compressed, the parameters of a restore, and the writer
//! block: records, msgpack, one after the other; sessions and instances have no field names
//! ...
//! 0 u32 | number of records u64 | XXH64 of all before u64
//! block = length u32 (never 0) | XXH64 of the bytes u64 | bytes
//! compressed bytes = length of the records u32, little endian | LZ4 block
//! ```
//!
//! A reader verifies the checksum of each block before it decodes the block. At the end it verifies
//! the checksum of the whole file, that no data follows, and that the state has the same hash as
//! when it was written.
//!
//! Every format must keep the first two lines, `written_by` and `summary` in the header, and the
//! checksum at the end. By them any version tells a file of another version from a damaged one, and
//! stores the backups of a later one.
//!
//! The first snapshot of a restored cluster contains the backup's blocks unchanged, with the
//! parameters of the restore in its header. Every node that loads the file repeats the restore.
//! Copying the blocks is much faster than encoding the restored state.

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

/// The size at which a block of records is full, so that the next record begins a new block. Also
/// the size of the read buffer.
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
    /// The revision and counts of the state, so that a backup can be described without decoding its
    /// records.
    summary: Summary,
    /// Set in the first snapshot of a restored cluster. Its records are an unchanged copy of the
    /// backup's, so the reader must convert them again, with these restore parameters.
    restored: Option<Restored>,
    /// The cluster's level. A binary with a lower one cannot read the records and rejects the file.
    cluster_version: u32,
    #[serde(default)]
    written_by: Option<Binary>,
}

/// The part of the header that every format has.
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

    /// Returns the state hash of the records as they are stored. In the first snapshot of a
    /// restored cluster, this is the backup's hash rather than `state_hash`.
    fn records_hash(&self) -> u64 {
        self.restored.map_or(self.state_hash, |restored| restored.backup_hash)
    }

    /// Returns `restore`, with `keeps_tokens` cleared if this file comes from an earlier restore
    /// that dropped the access tokens. The file's records still contain those tokens, and they must
    /// not come back.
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
    /// The revision after which the cluster began. It tells clusters apart, including those that
    /// began anew or were restored at the same addresses (invariant S15).
    pub began_after: Revision,
    /// The leader's wall clock at the last change, in milliseconds since 1970.
    pub changed_at_ms: u64,
    pub cluster_version: u32,
    pub apps: u64,
    pub instances: u64,
    pub shard_sets: u64,
    pub tokens: u64,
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
    /// Writes the header.
    pub fn new(file: W, state: &AppliedState, is_compressed: bool) -> io::Result<Self> {
        Ok(Self {
            out: write_header(file, &Header { is_compressed, ..Header::of(state) })?,
            is_compressed,
            // Leaves room for the last record, which takes the block beyond `BLOCK_BYTES`.
            block: Vec::with_capacity(2 * BLOCK_BYTES),
            records: 0,
        })
    }

    /// Writes a block with the next records. If there are none, ends the file and returns its
    /// checksum.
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
/// `state` must be the result of restoring that backup with the parameters `restore`.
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

/// Reads a file from its beginning, independently of the position of other readers.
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

/// Reads a file and keeps track of the offset, for messages about damage.
struct Checked<'a> {
    path: &'a Path,
    file: &'a File,
    input: Checksummed<BufReader<FromStart<'a>>>,
}

/// A callback for the progress of reading, called after each block.
pub(super) type OnProgress<'a> = &'a dyn Fn(LoadProgress);

/// Runs `read` on the file. What looks like damage is another version's work if the whole file matches
/// its checksum.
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

/// Reads and verifies a whole backup, and converts it into the state of a new cluster with the
/// parameters `restore`.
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

/// Like [`read_catalog`], but gives the records the revisions, session ids and fencing tokens of a
/// new cluster.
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

/// Reads and verifies only the header of a file of any version, and returns its summary.
pub(super) fn summary(path: &Path, file: &File) -> Result<Summary, DiskError> {
    Ok(Checked::new(path, file).signature()?.summary)
}

/// Reads all records. One thread reads the file, others verify and decode a block each, and the
/// calling thread passes the records to `add`.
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
    (senders, (0..count).cycle().map_while(move |turn| results[turn].recv().ok()))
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

    /// Reads the format and the bytes of the header.
    fn beginning(&mut self) -> Result<(u32, Vec<u8>), DiskError> {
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
        let (format, bytes) = self.beginning()?;
        if format != FORMAT {
            return Err(self.damaged(format!("it has format {format}, not {FORMAT}")));
        }
        let header: Header = rmp_serde::from_slice(&bytes).map_err(|e| self.damaged(e))?;
        ensure_cluster_version(header.cluster_version).map_err(|why| self.damaged(why))?;
        Ok(header)
    }

    fn signature(mut self) -> Result<Signature, DiskError> {
        let (_, header) = self.beginning()?;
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

    /// Reads the next block, or returns `None` at the zero length that follows the last block. Does
    /// not verify the block's checksum.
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
            _more => Err(self.damaged("there is data after its end")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A ring is one record, and has up to a million ids.
    #[test]
    fn a_block_of_any_size_is_read_back() {
        let block = vec![7; 65 << 20];
        let file = tempfile::tempfile().expect("a file");
        write_block(&mut &file, &block).expect("it is written");
        let read = Checked::new(Path::new("file"), &file).block().expect("it is read");
        assert!(read.is_some_and(|read| read.bytes == block));
    }
}
