//! The format of a snapshot file. Numbers are big endian.
//!
//! ```text
//! "ROSTSNAP" | format u32
//! block: the header, msgpack with field names: log id, membership, state hash, level, a summary, and
//!        whether the following blocks are compressed
//! block: records, msgpack, one after the other; sessions and instances have no field names
//! ...
//! 0 u32 | number of records u64 | XXH64 of all before u64
//! block = length u32 (never 0) | XXH64 of the bytes u64 | bytes
//! compressed bytes = Zstandard frame
//! ```
//!
//! A reader verifies the checksum of each block before it decodes the block. At the end it verifies
//! the checksum of the whole file, that no data follows, and that the state has the same hash as
//! when it was written.

use std::cell::RefCell;
use std::fs::File;
use std::hash::Hasher;
use std::io::{self, BufReader, Read, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::mpsc::{self, SyncSender};
use std::thread;

use serde::{Deserialize, Serialize};
use twox_hash::XxHash64;
use zstd::bulk::{Compressor, decompress};
use zstd::zstd_safe::{CParameter, get_frame_content_size};

use super::DiskError;
use crate::raft_types::{LogId, SnapshotMeta, StoredMembership};
use crate::version::{LoadProgress, Version};
use roster_registry::catalog::{
    Catalog, CatalogBuilder, HashedRecords, Inconsistent, Record, Restorer,
};
use roster_registry::command::LEVEL;
use roster_registry::msgpack;
use roster_registry::names::Revision;

const MAGIC: [u8; 8] = *b"ROSTSNAP";
const FORMAT: u32 = 1;

/// A block is closed once it has this size. Also the size of the read buffer.
const BLOCK_BYTES: usize = 256 * 1024;

/// The maximum length of a block: it exceeds [`BLOCK_BYTES`] by at most one record, which is far
/// smaller than this. A longer one is damage and must not cause a large allocation.
const BLOCK_BYTES_MAX: usize = 64 * 1024 * 1024;

/// The settings of Zstandard. They favour speed, since backups compete with requests for the CPU.
/// Records resemble their neighbours most, so a table of 2^11 positions finds as much as a larger
/// one, in less time.
const COMPRESSION: [CParameter; 2] = [CParameter::CompressionLevel(-2), CParameter::HashLog(11)];

/// The maximum number of threads that decode or compress blocks. More would wait for the thread that
/// inserts or encodes the records.
const THREADS_MAX: usize = 8;

/// The number of blocks that can wait before and after each thread of a [`thread_pool`].
const BLOCKS_AHEAD: usize = 2;

/// The metadata of a snapshot.
#[derive(Serialize, Deserialize)]
struct Header {
    applied: Option<LogId>,
    membership: StoredMembership,
    state_hash: u64,
    /// Backups and the first snapshot of a cluster are compressed. Later snapshots are not, since
    /// they are written and loaded often.
    #[serde(default)]
    is_compressed: bool,
    /// Only backups need it.
    #[serde(default)]
    summary: Option<Summary>,
    /// The cluster's level, which says whether this binary can read the records.
    #[serde(default)]
    level: u32,
}

/// The content of a backup, as far as it is known without decoding its records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Summary {
    pub revision: Revision,
    /// The leader's wall clock at the last change, in milliseconds since 1970.
    pub changed_at_ms: u64,
    pub level: u32,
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
            changed_at_ms: catalog.clock().wall_ms,
            level: catalog.clock().level,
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

/// Writes a snapshot of a version.
pub(super) fn write(
    file: impl Write,
    version: &Version,
    is_compressed: bool,
) -> io::Result<FileChecksum> {
    let blocks = encode(&version.catalog);
    match is_compressed {
        true => write_encoded(file, version, true, blocks.map(compressed)),
        false => write_encoded(file, version, false, blocks),
    }
}

/// Writes a compressed snapshot with all cores: one thread encodes the blocks, others compress them.
pub(super) fn write_in_parallel(file: impl Write, version: &Version) -> io::Result<FileChecksum> {
    thread::scope(|scope| {
        let (compressors, blocks) = thread_pool(scope, compressed);
        scope.spawn(move || {
            let mut turns = encode(&version.catalog).zip(compressors.iter().cycle());
            // Sending fails after an error in writing.
            turns.all(|(block, compressor)| compressor.send(block).is_ok())
        });
        write_encoded(file, version, true, blocks)
    })
}

fn write_encoded(
    file: impl Write,
    version: &Version,
    is_compressed: bool,
    blocks: impl Iterator<Item = io::Result<Encoded>>,
) -> io::Result<FileChecksum> {
    let mut out = Checksummed::new(file);
    out.write_all(&MAGIC)?;
    out.write_all(&FORMAT.to_be_bytes())?;
    let header = Header {
        applied: version.applied,
        membership: version.membership.clone(),
        state_hash: version.catalog.state_hash(),
        is_compressed,
        summary: Some(Summary::of(version)),
        level: version.catalog.clock().level,
    };
    write_block(&mut out, &rmp_serde::to_vec_named(&header).map_err(io::Error::other)?)?;
    let mut records = 0_u64;
    for block in blocks {
        let block = block?;
        records += block.records;
        write_block(&mut out, &block.bytes)?;
    }
    out.write_all(&0_u32.to_be_bytes())?;
    out.write_all(&records.to_be_bytes())?;
    let checksum = out.sum().checksum;
    out.write_all(&checksum.to_be_bytes())?;
    out.flush()?;
    Ok(out.sum())
}

/// The records of one block.
struct Encoded {
    bytes: Vec<u8>,
    records: u64,
}

/// Encodes all records, block by block.
fn encode(catalog: &Catalog) -> impl Iterator<Item = io::Result<Encoded>> {
    let mut records = catalog.records();
    let mut next = move || {
        // The last record of a block exceeds its size.
        let mut block = Encoded { bytes: Vec::with_capacity(2 * BLOCK_BYTES), records: 0 };
        while block.bytes.len() < BLOCK_BYTES
            && let Some(record) = records.next()
        {
            let written = match record {
                // There may be millions of these, and field names would be a quarter of their bytes.
                Record::Session { .. } | Record::Instance { .. } => {
                    msgpack::write(&mut block.bytes, &record)
                }
                _ => msgpack::write_named(&mut block.bytes, &record),
            };
            written.map_err(io::Error::other)?;
            block.records += 1;
        }
        Ok((block.records > 0).then_some(block))
    };
    std::iter::from_fn(move || next().transpose())
}

fn compressed(block: io::Result<Encoded>) -> io::Result<Encoded> {
    thread_local! {
        /// A new compressor for each block would take a third more time.
        static COMPRESSOR: RefCell<Compressor<'static>> = RefCell::default();
    }
    let Encoded { bytes, records } = block?;
    COMPRESSOR.with_borrow_mut(|compressor| {
        COMPRESSION.into_iter().try_for_each(|setting| compressor.set_parameter(setting))?;
        Ok(Encoded { bytes: compressor.compress(&bytes)?, records })
    })
}

fn decompressed(bytes: &[u8]) -> io::Result<Vec<u8>> {
    match get_frame_content_size(bytes) {
        Ok(Some(length)) if length <= BLOCK_BYTES_MAX as u64 => decompress(bytes, length as usize),
        Ok(_) | Err(_) => Err(io::Error::other("a block has no valid length")),
    }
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
    input: Checksummed<BufReader<FromStart<'a>>>,
}

/// A callback for the progress of reading, called after each block.
pub(super) type OnProgress<'a> = &'a dyn Fn(LoadProgress);

/// Reads and verifies a whole snapshot.
pub(super) fn read(
    path: &Path,
    file: &File,
    on_progress: OnProgress<'_>,
) -> Result<(Version, FileChecksum), DiskError> {
    let mut builder = CatalogBuilder::default();
    let (header, sum) = read_records(path, file, on_progress, |block| builder.add_all(block))?;
    let catalog = builder.finish();
    verify_state(&header, catalog.state_hash(), &catalog)
        .map_err(|what| DiskError::damaged(path, sum.bytes, what))?;
    Ok((Version { catalog, applied: header.applied, membership: header.membership }, sum))
}

/// Reads and verifies a whole backup, and returns the state that `restorer` makes of it.
pub(super) fn restore(
    path: &Path,
    file: &File,
    mut restorer: Restorer,
) -> Result<Catalog, DiskError> {
    let (header, sum) = read_records(path, file, &|_| {}, |block| restorer.add_all(block))?;
    let damaged = |what: String| DiskError::damaged(path, sum.bytes, what);
    let state_hash = restorer.backup_hash();
    let catalog = restorer.finish().map_err(|e| damaged(e.to_string()))?;
    verify_state(&header, state_hash, &catalog).map_err(damaged)?;
    Ok(catalog)
}

/// Checks the hash of the records that were read, and the catalogue that was built of them.
fn verify_state(header: &Header, state_hash: u64, catalog: &Catalog) -> Result<(), String> {
    if state_hash != header.state_hash {
        return Err("its records do not match its state hash".into());
    }
    catalog.verify_records().map_err(|e| e.to_string())
}

/// Verifies every byte of a file by its checksums, without decoding the records.
pub(super) fn verify(path: &Path, file: &File) -> Result<Summary, DiskError> {
    let mut input = Checked::new(path, file);
    let header = input.header()?;
    while let Some(block) = input.block()? {
        block.verify(path)?;
    }
    input.footer()?;
    header.summary.ok_or_else(|| DiskError::EarlyBackup { path: path.to_owned() })
}

/// Reads all records. One thread reads the file, others verify and decode a block each, and the
/// calling thread passes the records to `add`.
fn read_records(
    path: &Path,
    file: &File,
    on_progress: OnProgress<'_>,
    mut add: impl FnMut(HashedRecords) -> Result<(), Inconsistent>,
) -> Result<(Header, FileChecksum), DiskError> {
    let mut input = Checked::new(path, file);
    let header = input.header()?;
    let of = expected_records(file);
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
    Ok((header, ended.sum))
}

/// The number of records according to the end of the file, to show progress; 0 if unreadable.
/// [`read`] verifies the number at the end.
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

/// Starts one thread per core, which applies `work` to blocks. Blocks must be sent to the threads
/// in turn; the iterator then returns the results in the same order. The threads end when the
/// senders or the iterator are dropped.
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
        match XxHash64::oneshot(0, &self.bytes) == self.checksum {
            true => Ok(()),
            false => Err(DiskError::damaged(path, self.at, what)),
        }
    }

    fn decode(self, path: &Path, is_compressed: bool) -> Result<Decoded, DiskError> {
        self.verify(path)?;
        let Self { at, mut bytes, .. } = self;
        let damaged = |what: &dyn std::fmt::Display| DiskError::damaged(path, at, what);
        if is_compressed {
            bytes = decompressed(&bytes).map_err(|why| damaged(&why))?;
        }
        // Borrows texts from the block; `from_read` would copy each of them twice.
        let mut input = rmp_serde::Deserializer::from_read_ref(&bytes);
        let mut records = Vec::new();
        loop {
            match Record::deserialize(&mut input) {
                Ok(record) => records.push(record),
                // The end of the block. A truncated record is noticed by the count at the end of
                // the file.
                Err(rmp_serde::decode::Error::InvalidMarkerRead(e))
                    if e.kind() == io::ErrorKind::UnexpectedEof =>
                {
                    break;
                }
                Err(e) => return Err(damaged(&e)),
            }
        }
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
    let header = Checked::new(path, file).header()?;
    Ok(SnapshotMeta { last_log_id: header.applied, last_membership: header.membership })
}

impl<'a> Checked<'a> {
    fn new(path: &'a Path, file: &'a File) -> Self {
        let file = FromStart { file, offset: 0 };
        Self { path, input: Checksummed::new(BufReader::with_capacity(BLOCK_BYTES, file)) }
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

    fn header(&mut self) -> Result<Header, DiskError> {
        if self.array()? != MAGIC {
            return Err(self.damaged("it is not a snapshot file"));
        }
        let format = u32::from_be_bytes(self.array()?);
        if format != FORMAT {
            let path = self.path.to_owned();
            return Err(DiskError::Format { path, found: format, known: FORMAT });
        }
        let block = self.block()?.ok_or_else(|| self.damaged("it has no header"))?;
        if XxHash64::oneshot(0, &block.bytes) != block.checksum {
            return Err(self.damaged("its header has the wrong checksum"));
        }
        let header: Header = rmp_serde::from_slice(&block.bytes).map_err(|e| self.damaged(e))?;
        match header.level {
            found if found > LEVEL => {
                Err(DiskError::Level { path: self.path.to_owned(), found, known: LEVEL })
            }
            _ => Ok(header),
        }
    }

    /// Reads the next block, `None` at the end mark. Its checksum is verified later.
    fn block(&mut self) -> Result<Option<Block>, DiskError> {
        let length = u32::from_be_bytes(self.array()?) as usize;
        if length == 0 {
            return Ok(None);
        }
        if length > BLOCK_BYTES_MAX {
            return Err(self.damaged("a block is too long"));
        }
        let checksum = u64::from_be_bytes(self.array()?);
        let at = self.input.sum().bytes;
        let mut bytes = vec![0; length];
        self.fill(&mut bytes)?;
        Ok(Some(Block { at, checksum, bytes }))
    }

    /// Sends all blocks to the decoders in turn, then verifies the end. Stops if a decoder gave up,
    /// which reports the reason itself.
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
