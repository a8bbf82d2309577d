//! Parses the commands in the `*.script` files, which test the replicated state machine. Each line
//! is one command. Times are `500ms`, `10s`, `10m`, `24h`; `r3` is revision 3.
//!
//! ```text
//! app NAME [kind=1] [ttl= ttl_min= ttl_max= empty_after=] [self_preservation=false] [CONDITION]
//!     [min_available=2]
//! delete-app NAME [cascade] [CONDITION]
//! register APP/ID [session=1 | ttl=10s] [takeover] [no_app] [kind=1] [PROFILE] [CONDITION]
//! patch APP/ID [incarnation=1] [PROFILE] [clear] [meta.KEY] [CONDITION]    meta.KEY alone removes
//! deregister APP/ID [incarnation=1] [operator] [CONDITION]
//! override APP/ID draining|maintenance [expires=5s] [reason=] [force]
//! clear-override APP/ID [reason=]
//! document APP/NAME [value=JSON | bytes=131072] [by=] [no_app] [CONDITION]
//! delete-document APP/NAME [by=] [CONDITION]
//! ring APP [seed=] [replicas=] [CONDITION]
//! delete-ring APP [CONDITION]
//! compact-ring APP [CONDITION]
//! shard-set SET workers=APP apps=A,B|* [copies=] [meta.KEY] [meta.KEY=VALUE] [SCALING] [CONDITION]
//!     [SETTINGS]
//! delete-shard-set SET [CONDITION]
//! release SET worker=W|operator [error=] SHARD=TOKEN …
//! ready SET worker=W [delay=5s] SHARD=TOKEN …
//! move-shards SET [to=W] SHARD …
//! retry-shards SET [SHARD …]
//! costs SET SHARD=COST …
//! rebalance SET …
//! open [ttl=] [name=] [host=NAME [ip=] [version=] [resumes=1] [CHECKS]] [REQUEST]
//! open for-keys [ttl=] [keeps_keys] [lock_delay=15s] [on=HOST [requires_agent] [requires=[APP/ID:]CHECK]]
//! register-host NAME [ip=] [CHECKS]
//! forget-host NAME [operator]
//! drain-host NAME [reason=] [force]
//! transfer-host NAME to=TOKEN
//! resume-host NAME
//! close SESSION
//! acquire LOCK session=1 [owner=] [shared] [value=] [waits]
//! leave-queue LOCK session=1 [owner=] [last-request=r3] [if-acquired] [REQUEST]
//! release-lock LOCK token=r3 [session=1 [owner=]] [REQUEST]
//! break-lock LOCK [token=r3] [reason=]
//! batch [REQUEST]                  its items follow, indented: register, deregister and
//!   displace APP/ID incarnation=1 by=APP/ID
//! transact [REQUEST]               its operations follow, indented; one alone needs no `transact`:
//!   put-key KEY [value= | bytes=] [flags=] [acquire=SESSION | release=SESSION] [CONDITION]
//!   get-key KEY | PREFIX*
//!   check-key KEY CONDITION | session=1
//!   delete-key KEY [CONDITION] | PREFIX*
//! evict session=1 touched=1 [silent=15s] [session=2 touched=2 …] term=1
//! suspect session=1 touched=1 [heard] [session=2 touched=2 …] term=1
//! self-preservation SCOPE missing=3 of=4 | because=recovered|removed|released  term=1
//! override-eviction SCOPE allow|suspend [expires=5s] [reason=]
//! clear-eviction-override SCOPE
//! token NAME [LEVEL=PATTERN …] [secret=1 [expires=5s] [overlap=5s]] [CONDITION]
//! delete-token NAME [delete_persistent] [CONDITION]
//! raise-version 1
//! set-voters 5
//! tick [+10s]                      cluster time passes (or tries to go back: -10s)
//! wall-clock 24h                   later entries are stamped with this time since 1970
//! term 2                           later entries are of term 2
//! as TOKEN | as nobody             later entries are sent with this token, or without one
//! restore 100                      restore a backup into a new cluster, starting after r100
//! show [shard-sets | locks]        the state, or only that of shard sets or of locks
//! show preserved                   for each session, whether self-preservation is on
//! show host NAME                   the owner and the address of a host, and its checks
//! show keys KEY | PREFIX*          the keys, and the revision at which any of them last changed
//! show dates                       the wall-clock times of instances, overrides and tokens
//!
//! SCOPE:     all, app=NAME or node=1
//! LOCK:      lock NAME or election NAME
//! PROFILE:   ip= hostname= port= version= zone= weight= meta.KEY=VALUE health= [CHECKS]
//! CHECKS:    check.ID=passing|warning|critical …
//! CONDITION: absent (If-None-Match: *) or if=r3 (If-Match)
//! REQUEST:   key=K [body=1] [part=0]
//! SCALING:   per_worker=2 | load_per_worker=2 [min=1] [max=10] [cooldown=60s]
//! SETTINGS:  cost=weight max_per_worker=2 zone_affinity handover=prepare prepare_timeout=5s
//!            release_timeout=5s rebalance_delay=5s weight.SHARD=2
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::str::FromStr;
use std::sync::Arc;

use roster_registry::access::{Digest, Grants};
use roster_registry::catalog::{ExternalHost, Host};
use roster_registry::command::{
    AcquireLock, AppPolicy, Batch, BatchItem, BreakLock, ClearEvictionOverride, ClearOverride,
    CloseSession, Command, CompactRing, Condition, CoveredApps, DeleteApp, DeleteDocument,
    DeleteRing, DeleteShardSet, DeleteToken, Deregister, Displace, DrainHost, Evict, Eviction,
    ForgetHost, LeaveQueue, MetadataPatch, MoveShards, OpenSession, OverrideState, Patch, Profile,
    PutApp, PutDocument, PutEvictionOverride, PutOverride, PutRing, PutShardSet, PutToken,
    RaiseClusterVersion, ReadyShards, Rebalance, Register, RegisterHost, Release, ReleaseLock,
    ReleasedBy, Request, RequiredCheck, ResumeHost, RetryShards, SelfPreservationChange,
    SelfPreservationEnd, SessionOptions, SetCosts, SetSelfPreservation, SetVoters, ShardSetConfig,
    StaticShards, Suspect, SuspectChange, Transact, TransferHost,
};
use roster_registry::eviction::{EvictionMode, Scope};
use roster_registry::health::{CheckResult, CheckStatus, Health, HealthStatus};
use roster_registry::kv::{Hold, KeyOperation, KeyRange, PutKey, Value};
use roster_registry::lock::{LockOwner, Mode};
use roster_registry::names::{
    AppName, DocumentName, HostName, InstanceKey, LockKey, LockKind, Revision, ShardId, TokenName,
};
use roster_registry::quota::Quotas;
use roster_registry::shards::scaling::ScalingPolicy;
use roster_registry::shards::{Cost, CostSource, HandoverMode, Settings};
use smol_str::SmolStr;

pub enum Action {
    Command(Box<Command>),
    /// Advances the cluster time by this many milliseconds. That is the replicated clock by which
    /// overrides, idempotency keys and cool-downs expire.
    Tick(i64),
    WallClock(u64),
    Term(u64),
    Author(Option<TokenName>),
    Restore(Revision),
    ShowHost(HostName),
    ShowKeys(KeyRange),
    Show,
    ShowShardSets,
    ShowLocks,
    ShowDates,
    ShowPreserved,
}

/// Parses the commands of one block of a `.script` file, which are the lines before its `---`.
pub fn parse(text: &str) -> Result<Vec<Action>, String> {
    let mut actions: Vec<Action> = Vec::new();
    for line in text.lines().filter(|line| !line.trim_start().starts_with('#')) {
        let words = Words::new(line);
        let action = if line.starts_with(' ') {
            add_to_last(&mut actions, &words).map(|()| None)
        } else {
            words.action().map(Some)
        };
        actions.extend(action.map_err(|e| format!("{e} in: {line}"))?);
    }
    Ok(actions)
}

fn parsed_key(text: &str) -> Result<InstanceKey, String> {
    let (app, id) = text.split_once('/').ok_or("an instance is APP/ID")?;
    Ok(InstanceKey::new(parsed(app)?, parsed(id)?))
}

/// Adds an indented line to the command before it.
fn add_to_last(actions: &mut [Action], words: &Words<'_>) -> Result<(), String> {
    let last = match actions.last_mut() {
        Some(Action::Command(command)) => Some(command.as_mut()),
        _ => None,
    };
    match last {
        Some(Command::Batch(batch)) => batch.items.push(words.item()?),
        Some(Command::Transact(transact)) => transact.operations.push(words.key_operation()?),
        _ => return Err("an indented line must follow a `batch` or `transact` line".into()),
    }
    Ok(())
}

fn parsed_range(text: &str) -> Result<KeyRange, String> {
    Ok(match text.strip_suffix('*') {
        Some(prefix) => KeyRange::Prefix(prefix.into()),
        None => KeyRange::Key(parsed(text)?),
    })
}

/// A parsed script line: the verb, plain words, and `name=value` pairs in order.
struct Words<'a> {
    verb: &'a str,
    plain: Vec<&'a str>,
    pairs: Vec<(&'a str, &'a str)>,
}

impl<'a> Words<'a> {
    fn new(line: &'a str) -> Self {
        let mut words = line.split_whitespace();
        let verb = words.next().unwrap_or_default();
        let mut plain = Vec::new();
        let mut pairs = Vec::new();
        for word in words {
            match word.split_once('=') {
                Some(pair) => pairs.push(pair),
                None => plain.push(word),
            }
        }
        Self { verb, plain, pairs }
    }

    fn action(&self) -> Result<Action, String> {
        Ok(match self.verb {
            "tick" => Action::Tick(self.plain.first().map_or(Ok(0), |by| signed_ms(by))?),
            "wall-clock" => Action::WallClock(ms(self.first()?)?),
            "term" => Action::Term(parsed(self.first()?)?),
            "restore" => Action::Restore(Revision(parsed(self.first()?)?)),
            "as" if self.has("nobody") => Action::Author(None),
            "as" => Action::Author(Some(parsed(self.first()?)?)),
            "show" if let ["host", name] = self.plain[..] => Action::ShowHost(parsed(name)?),
            "show" if let ["keys", range] = self.plain[..] => {
                Action::ShowKeys(parsed_range(range)?)
            }
            "show" if self.has("shard-sets") => Action::ShowShardSets,
            "show" if self.has("locks") => Action::ShowLocks,
            "show" if self.has("dates") => Action::ShowDates,
            "show" if self.has("preserved") => Action::ShowPreserved,
            "show" => Action::Show,
            _ => Action::Command(Box::new(self.command()?)),
        })
    }

    fn command(&self) -> Result<Command, String> {
        Ok(match self.verb {
            "app" => Command::PutApp(PutApp {
                app: parsed(self.first()?)?,
                policy: self.policy()?,
                condition: self.condition()?,
            }),
            "delete-app" => Command::DeleteApp(DeleteApp {
                app: parsed(self.first()?)?,
                cascade: self.has("cascade"),
                condition: self.condition()?,
            }),
            "register" => Command::Register(self.register()?),
            "patch" => Command::Patch(self.patch()?),
            "deregister" => Command::Deregister(self.deregister()?),
            "override" => Command::PutOverride(self.put_override()?),
            "clear-override" => Command::ClearOverride(ClearOverride {
                key: self.key()?,
                reason: self.value("reason").unwrap_or_default().into(),
            }),
            "document" => Command::PutDocument(self.put_document()?),
            "delete-document" => Command::DeleteDocument(self.delete_document()?),
            "ring" => Command::PutRing(PutRing {
                app: parsed(self.first()?)?,
                seed: self.number("seed")?.unwrap_or(0),
                replicas: self.number("replicas")?.unwrap_or(1),
                condition: self.condition()?,
            }),
            "delete-ring" => Command::DeleteRing(DeleteRing {
                app: parsed(self.first()?)?,
                condition: self.condition()?,
            }),
            "compact-ring" => Command::CompactRing(CompactRing {
                app: parsed(self.first()?)?,
                condition: self.condition()?,
            }),
            "shard-set" => Command::PutShardSet(self.put_shard_set()?),
            "delete-shard-set" => Command::DeleteShardSet(DeleteShardSet {
                set: parsed(self.first()?)?,
                condition: self.condition()?,
            }),
            "release" => Command::Release(self.release()?),
            "ready" => Command::ReadyShards(ReadyShards {
                set: parsed(self.first()?)?,
                worker: parsed(self.needed("worker")?)?,
                shards: self.shard_pairs()?,
                delay_ms: self.ms("delay")?.unwrap_or(0),
            }),
            "move-shards" => Command::MoveShards(MoveShards {
                set: parsed(self.first()?)?,
                shards: self.shard_names()?,
                to: self.value("to").map(parsed).transpose()?,
            }),
            "retry-shards" => Command::RetryShards(RetryShards {
                set: parsed(self.first()?)?,
                shards: Some(self.shard_names()?).filter(|names| !names.is_empty()),
            }),
            "costs" => Command::SetCosts(SetCosts {
                set: parsed(self.first()?)?,
                costs: self.shard_pairs()?,
            }),
            "rebalance" => Command::Rebalance(Rebalance {
                sets: self.plain.iter().map(|set| parsed(set)).collect::<Result<_, _>>()?,
            }),
            "open" => Command::OpenSession(OpenSession {
                ttl_ms: self.ms("ttl")?,
                name: self.value("name").unwrap_or_default().into(),
                request: self.request()?,
                host: self.value("host").map(parsed).transpose()?.map(|name| {
                    let [address, version, zone] = ["ip", "version", "zone"]
                        .map(|it| self.value(it).unwrap_or_default().into());
                    Box::new(Host { name, address, version, zone, checks: self.checks() })
                }),
                resumes: self.value("resumes").map(parsed).transpose()?,
                options: self.has("for-keys").then(|| self.session_options()).transpose()?,
            }),
            "register-host" => Command::RegisterHost(RegisterHost {
                host: parsed(self.first()?)?,
                address: self.value("ip").unwrap_or_default().into(),
                external: ExternalHost { checks: self.checks(), ..ExternalHost::default() },
            }),
            "forget-host" => Command::ForgetHost(ForgetHost {
                host: parsed(self.first()?)?,
                by_operator: self.has("operator"),
            }),
            "transact" => {
                Command::Transact(Transact { operations: Vec::new(), request: self.request()? })
            }
            "put-key" | "get-key" | "check-key" | "delete-key" => Command::Transact(Transact {
                operations: vec![self.key_operation()?],
                request: self.request()?,
            }),
            "drain-host" => Command::DrainHost(DrainHost {
                host: parsed(self.first()?)?,
                reason: self.value("reason").unwrap_or_default().into(),
                force: self.has("force"),
            }),
            "transfer-host" => Command::TransferHost(TransferHost {
                host: parsed(self.first()?)?,
                owner: parsed(self.needed("to")?)?,
            }),
            "resume-host" => Command::ResumeHost(ResumeHost { host: parsed(self.first()?)? }),
            "close" => Command::CloseSession(CloseSession { session: parsed(self.first()?)? }),
            "acquire" => Command::AcquireLock(self.lock_request()?),
            "leave-queue" => Command::LeaveQueue(LeaveQueue {
                lock: self.lock()?,
                by: self.lock_owner()?.ok_or("session= is missing")?,
                last_request: self.revision("last-request")?.map(|revision| revision.0),
                if_acquired: self.has("if-acquired"),
                request: self.request()?,
            }),
            "release-lock" => Command::ReleaseLock(ReleaseLock {
                lock: self.lock()?,
                fencing_token: self.revision("token")?.ok_or("token= is missing")?,
                by: self.lock_owner()?,
                request: self.request()?,
            }),
            "break-lock" => Command::BreakLock(BreakLock {
                lock: self.lock()?,
                fencing_token: self.revision("token")?,
                reason: self.value("reason").unwrap_or_default().into(),
            }),
            "batch" => Command::Batch(Batch { items: Vec::new(), request: self.request()? }),
            "evict" => Command::Evict(self.evict()?),
            "suspect" => Command::Suspect(self.suspect()?),
            "self-preservation" => Command::SetSelfPreservation(SetSelfPreservation {
                term: self.term()?,
                scope: self.scope()?,
                change: self.self_preservation_change()?,
            }),
            "override-eviction" => Command::PutEvictionOverride(PutEvictionOverride {
                scope: self.scope()?,
                mode: match (self.has("allow"), self.has("suspend")) {
                    (true, false) => EvictionMode::Allow,
                    (false, true) => EvictionMode::Suspend,
                    _ => return Err("allow or suspend?".into()),
                },
                reason: self.value("reason").unwrap_or_default().into(),
                expires_in_ms: self.ms("expires")?,
            }),
            "clear-eviction-override" => {
                Command::ClearEvictionOverride(ClearEvictionOverride { scope: self.scope()? })
            }
            "token" => Command::PutToken(self.put_token()?),
            "delete-token" => Command::DeleteToken(DeleteToken {
                name: parsed(self.first()?)?,
                condition: self.condition()?,
                delete_persistent: self.has("delete_persistent"),
            }),
            "raise-version" => Command::RaiseClusterVersion(RaiseClusterVersion {
                cluster_version: parsed(self.first()?)?,
            }),
            "set-voters" => Command::SetVoters(SetVoters { count: parsed(self.first()?)? }),
            verb => return Err(format!("unknown command: {verb}")),
        })
    }

    fn item(&self) -> Result<BatchItem, String> {
        match self.verb {
            "register" => Ok(BatchItem::Register(self.register()?)),
            "deregister" => Ok(BatchItem::Deregister(self.deregister()?)),
            "displace" => Ok(BatchItem::Displace(Displace {
                key: self.key()?,
                incarnation: self.number("incarnation")?.ok_or("incarnation= is missing")?,
                by: parsed_key(self.needed("by")?)?,
            })),
            verb => Err(format!("a batch cannot contain: {verb}")),
        }
    }

    fn key_operation(&self) -> Result<KeyOperation, String> {
        let condition = self.condition()?;
        Ok(match (self.verb, parsed_range(self.first()?)?) {
            ("get-key", range) => KeyOperation::Get(range),
            ("check-key", KeyRange::Key(key)) => match self.number("session")? {
                Some(session) => KeyOperation::CheckHolder { key, session },
                None => KeyOperation::Check { key, condition },
            },
            ("put-key", KeyRange::Key(key)) => {
                let value = match self.number("bytes")? {
                    Some(bytes) => "1".repeat(bytes),
                    None => self.value("value").unwrap_or_default().to_owned(),
                };
                let hold = match (self.number("acquire")?, self.number("release")?) {
                    (Some(session), _) => Hold::Acquire(session),
                    (None, Some(session)) => Hold::Release(session),
                    (None, None) => Hold::Unchanged,
                };
                let flags = self.number("flags")?.unwrap_or(0);
                KeyOperation::Put(PutKey {
                    key,
                    value: Value(value.into()),
                    flags,
                    condition,
                    hold,
                })
            }
            ("delete-key", KeyRange::Key(key)) => KeyOperation::Delete { key, condition },
            ("delete-key", KeyRange::Prefix(prefix)) => KeyOperation::DeletePrefix(prefix),
            (verb, range) => return Err(format!("a transaction cannot contain: {verb} {range}")),
        })
    }

    fn session_options(&self) -> Result<Box<SessionOptions>, String> {
        let required = |text: &str| -> Result<_, String> {
            let (instance, id) = text.split_once(':').unzip();
            let instance = instance.map(parsed_key).transpose()?;
            Ok(RequiredCheck { instance, id: id.unwrap_or(text).into() })
        };
        Ok(Box::new(SessionOptions {
            keeps_keys: self.has("keeps_keys"),
            lock_delay_ms: self.ms("lock_delay")?.unwrap_or(0),
            host: self.value("on").map(parsed).transpose()?,
            requires_agent: self.has("requires_agent"),
            checks: self.value("requires").into_iter().map(required).collect::<Result<_, _>>()?,
        }))
    }

    /// Parses the pairs `check.ID=STATUS`.
    fn checks(&self) -> Vec<CheckResult> {
        let check = |(name, word): &(&str, &str)| {
            let status = CheckStatus::ALL.into_iter().find(|it| it.as_str() == *word)?;
            let id = name.strip_prefix("check.")?.into();
            Some(CheckResult { id, status, ..CheckResult::default() })
        };
        self.pairs.iter().filter_map(check).collect()
    }

    fn policy(&self) -> Result<AppPolicy, String> {
        Ok(AppPolicy {
            kind: self.number("kind")?.unwrap_or(0),
            ttl_ms: self.ms("ttl")?,
            ttl_min_ms: self.ms("ttl_min")?,
            ttl_max_ms: self.ms("ttl_max")?,
            remove_when_empty_after_ms: self.ms("empty_after")?,
            metrics: self.has("metrics"),
            self_preservation: self.value("self_preservation").map(parsed).transpose()?,
            warm_up_ms: None,
            settle_ms: None,
            own_zone_first: None,
            failover: false,
            min_available: self.number("min_available")?,
            traffic: None,
        })
    }

    fn register(&self) -> Result<Register, String> {
        let metadata = self.metadata().filter_map(|(key, value)| Some((key, value?)));
        Ok(Register {
            key: self.key()?,
            profile: Profile {
                ip: self.value("ip").unwrap_or_default().into(),
                hostname: self.value("hostname").unwrap_or_default().into(),
                port: self.number("port")?.unwrap_or(0),
                version: self.value("version").unwrap_or_default().into(),
                zone: self.value("zone").unwrap_or_default().into(),
                weight: self.number("weight")?.unwrap_or(1),
                metadata: Arc::new(metadata.collect()),
                health: self.health()?.unwrap_or_default(),
                checks: Some(self.checks()).filter(|checks| !checks.is_empty()),
                ..Profile::default()
            }
            .into(),
            session: self.number("session")?,
            ttl_ms: self.ms("ttl")?,
            takeover: self.has("takeover"),
            create_app: if self.has("no_app") {
                None
            } else {
                Some(self.number("kind")?.unwrap_or(0))
            },
            condition: self.condition()?,
        })
    }

    fn health(&self) -> Result<Option<Health>, String> {
        let Some(word) = self.value("health") else { return Ok(None) };
        let status = HealthStatus::ALL.into_iter().find(|status| status.as_str() == word);
        Ok(Some(Health::new(
            status.ok_or("unknown health")?,
            self.value("detail").unwrap_or_default(),
        )))
    }

    fn patch(&self) -> Result<Patch, String> {
        let entries: BTreeMap<_, _> = self.metadata().collect();
        Ok(Patch {
            key: self.key()?,
            incarnation: self.number("incarnation")?,
            metadata: MetadataPatch { clear: self.has("clear"), entries },
            weight: self.number("weight")?,
            payload: None,
            tags: None,
            health: self.health()?,
            condition: self.condition()?,
        })
    }

    fn deregister(&self) -> Result<Deregister, String> {
        Ok(Deregister {
            key: self.key()?,
            incarnation: self.number("incarnation")?,
            by_operator: self.has("operator"),
            reason: SmolStr::default(),
            condition: self.condition()?,
        })
    }

    fn put_override(&self) -> Result<PutOverride, String> {
        let state = match self.plain.get(1) {
            Some(&"draining") => OverrideState::Draining,
            Some(&"maintenance") => OverrideState::Maintenance,
            other => return Err(format!("unknown state: {other:?}")),
        };
        Ok(PutOverride {
            key: self.key()?,
            state,
            reason: self.value("reason").unwrap_or_default().into(),
            expires_in_ms: self.ms("expires")?,
            force: self.has("force"),
        })
    }

    fn put_document(&self) -> Result<PutDocument, String> {
        let (app, name) = self.document()?;
        let value = match self.number("bytes")? {
            Some(bytes) => "1".repeat(bytes),
            None => self.value("value").unwrap_or("{}").to_owned(),
        };
        Ok(PutDocument {
            app,
            name,
            value: value.into(),
            by: self.value("by").unwrap_or_default().into(),
            create_app: !self.has("no_app"),
            condition: self.condition()?,
        })
    }

    fn delete_document(&self) -> Result<DeleteDocument, String> {
        let (app, name) = self.document()?;
        let by = self.value("by").unwrap_or_default().into();
        Ok(DeleteDocument { app, name, by, condition: self.condition()? })
    }

    fn put_token(&self) -> Result<PutToken, String> {
        let others = ["secret", "expires", "overlap", "if"];
        let grants = self.pairs.iter().filter(|(name, _)| !others.contains(name));
        let grants = grants
            .map(|(cluster_version, pattern)| parsed(&format!("{cluster_version} {pattern}")));
        Ok(PutToken {
            name: parsed(self.first()?)?,
            grants: Grants(grants.collect::<Result<_, _>>()?),
            quotas: Quotas::new(),
            note: SmolStr::default(),
            secret: self.number("secret")?.map(|byte| Digest([byte; 32])),
            expires_in_ms: self.ms("expires")?,
            overlap_ms: self.ms("overlap")?.unwrap_or(0),
            condition: self.condition()?,
        })
    }

    fn put_shard_set(&self) -> Result<PutShardSet, String> {
        let apps = match self.value("apps") {
            Some("*") => CoveredApps::All,
            names => {
                let names = names.into_iter().flat_map(|names| names.split(','));
                CoveredApps::Apps(names.map(parsed).collect::<Result<_, _>>()?)
            }
        };
        let shards = self.value("shards").map(|text| match text.parse() {
            Ok(count) => Ok(StaticShards::Count(count)),
            Err(_) => {
                text.split(',').map(parsed).collect::<Result<_, _>>().map(StaticShards::Names)
            }
        });
        let weights =
            self.pairs.iter().filter_map(|(name, it)| Some((name.strip_prefix("weight.")?, it)));
        let weights = weights.map(|(shard, cost)| Ok((parsed(shard)?, parsed(cost)?)));
        let config = ShardSetConfig {
            workers: parsed(self.needed("workers")?)?,
            apps,
            shards: shards.transpose()?,
            copies: self.number("copies")?.unwrap_or(1),
            scaling: self.scaling()?,
            metadata: self.metadata().collect(),
            settings: self.shard_settings()?,
            weights: weights.collect::<Result<_, String>>()?,
        };
        Ok(PutShardSet { set: parsed(self.first()?)?, config, condition: self.condition()? })
    }

    fn shard_settings(&self) -> Result<Settings, String> {
        let cost = CostSource::ALL.into_iter().find(|it| self.value("cost") == Some(it.as_str()));
        let handover =
            HandoverMode::ALL.into_iter().find(|it| self.value("handover") == Some(it.as_str()));
        Ok(Settings {
            cost: cost.unwrap_or_default(),
            max_per_worker: self.number("max_per_worker")?,
            zone_affinity: self.has("zone_affinity"),
            handover: handover.unwrap_or_default(),
            prepare_timeout_ms: self.ms("prepare_timeout")?,
            release_timeout_ms: self.ms("release_timeout")?,
            rebalance_delay_ms: self.ms("rebalance_delay")?,
            route_keys: self.has("route_keys"),
        })
    }

    /// Parses the plain words after the name of the set.
    fn shard_names(&self) -> Result<BTreeSet<ShardId>, String> {
        self.plain.iter().skip(1).map(|shard| parsed(shard)).collect()
    }

    /// Parses the pairs `SHARD=VALUE`.
    fn shard_pairs<T: FromStr<Err: std::fmt::Display>>(&self) -> Result<Vec<(ShardId, T)>, String> {
        let pairs =
            self.pairs.iter().filter(|(name, _)| !["worker", "error", "delay"].contains(name));
        pairs.map(|(shard, value)| Ok((parsed(shard)?, parsed(value)?))).collect()
    }

    fn scaling(&self) -> Result<Option<ScalingPolicy>, String> {
        let load = self.value("load_per_worker").map(parsed::<Cost>).transpose()?;
        let Some(shards_per_worker) = self.number("per_worker")?.or(load.map(|_| 0)) else {
            return Ok(None);
        };
        Ok(Some(ScalingPolicy {
            shards_per_worker,
            min: self.number("min")?.unwrap_or(0),
            max: self.number("max")?.unwrap_or(100),
            cooldown_ms: self.ms("cooldown")?.unwrap_or(60_000),
            load_per_worker: load.map(Cost::thousandths),
        }))
    }

    fn release(&self) -> Result<Release, String> {
        let by = match self.value("worker") {
            Some(worker) => ReleasedBy::Worker(parsed(worker)?),
            None if self.has("operator") => ReleasedBy::Operator,
            None => return Err("a release needs worker= or operator".into()),
        };
        let shards = self.shard_pairs()?;
        let errors =
            shards.iter().filter_map(|(id, _)| Some((id.clone(), self.value("error")?.into())));
        Ok(Release { set: parsed(self.first()?)?, by, errors: errors.collect(), shards })
    }

    fn lock_request(&self) -> Result<AcquireLock, String> {
        Ok(AcquireLock {
            lock: self.lock()?,
            by: self.lock_owner()?.ok_or("session= is missing")?,
            mode: if self.has("shared") { Mode::Shared } else { Mode::Exclusive },
            value: self.value("value").unwrap_or_default().into(),
            waits: self.has("waits"),
            request_id: 0,
        })
    }

    fn lock_owner(&self) -> Result<Option<LockOwner>, String> {
        let Some(session) = self.number("session")? else { return Ok(None) };
        Ok(Some(LockOwner { session, owner: self.value("owner").unwrap_or_default().into() }))
    }

    fn evict(&self) -> Result<Evict, String> {
        let mut sessions: Vec<Eviction> = Vec::new();
        for (name, value) in &self.pairs {
            match (*name, sessions.last_mut()) {
                ("session", _) => sessions.push(Eviction {
                    session: parsed(value)?,
                    touched: Revision(0),
                    silent_ms: 0,
                }),
                ("touched", Some(last)) => last.touched = parsed(value)?,
                ("silent", Some(last)) => last.silent_ms = ms(value)?,
                ("term", _) => {}
                _ => return Err(format!("misplaced: {name}")),
            }
        }
        let term = self.number("term")?.ok_or("term= is missing")?;
        Ok(Evict { term, sessions })
    }

    /// Parses a `suspect` line, which marks sessions as expired but not yet evicted. With the word
    /// `heard`, the command removes that mark instead.
    fn suspect(&self) -> Result<Suspect, String> {
        let Evict { term, sessions } = self.evict()?;
        let suspect = !self.has("heard");
        let suspicion =
            |e: Eviction| SuspectChange { session: e.session, touched: e.touched, suspect };
        Ok(Suspect { term, sessions: sessions.into_iter().map(suspicion).collect() })
    }

    fn term(&self) -> Result<u64, String> {
        self.number("term")?.ok_or("term= is missing".into())
    }

    fn scope(&self) -> Result<Scope, String> {
        match (self.value("app"), self.number("node")?) {
            (Some(app), None) => Ok(Scope::App(parsed(app)?)),
            (None, Some(node)) => Ok(Scope::Node(node)),
            (None, None) if self.has("all") => Ok(Scope::All),
            _ => Err("all, app=NAME or node=NUMBER?".into()),
        }
    }

    fn self_preservation_change(&self) -> Result<SelfPreservationChange, String> {
        let because = match self.value("because") {
            Some("recovered") => SelfPreservationEnd::Recovered,
            Some("removed") => SelfPreservationEnd::Evicted,
            Some("released") => SelfPreservationEnd::Released,
            Some(other) => return Err(format!("unknown reason to end self-preservation: {other}")),
            None => {
                let missing = self.number("missing")?.ok_or("missing= is missing")?;
                let of = self.number("of")?.ok_or("of= is missing")?;
                return Ok(SelfPreservationChange::On { missing, of });
            }
        };
        Ok(SelfPreservationChange::Off { because })
    }

    fn request(&self) -> Result<Option<Request>, String> {
        let Some(key) = self.value("key") else { return Ok(None) };
        let body = self.number("body")?.unwrap_or(0);
        let part = self.number("part")?.unwrap_or(0);
        Ok(Some(Request { key: parsed(key)?, digest: (body, !body), part }))
    }

    fn condition(&self) -> Result<Condition, String> {
        match self.revision("if")? {
            Some(revision) => Ok(Condition::Unchanged(revision)),
            None if self.has("absent") => Ok(Condition::Absent),
            None => Ok(Condition::Any),
        }
    }

    /// Returns the metadata arguments: `meta.KEY=VALUE`, or `meta.KEY` without a value.
    fn metadata(&self) -> impl Iterator<Item = (SmolStr, Option<SmolStr>)> + '_ {
        let set = self.pairs.iter().map(|(name, value)| (*name, Some(SmolStr::from(*value))));
        let unset = self.plain.iter().map(|name| (*name, None));
        set.chain(unset)
            .filter_map(|(name, value)| Some((name.strip_prefix("meta.")?.into(), value)))
    }

    fn key(&self) -> Result<InstanceKey, String> {
        parsed_key(self.first()?)
    }

    fn document(&self) -> Result<(AppName, DocumentName), String> {
        let (app, name) = self.first()?.split_once('/').ok_or("a document is APP/NAME")?;
        Ok((parsed(app)?, parsed(name)?))
    }

    fn lock(&self) -> Result<LockKey, String> {
        let kind = match self.first()? {
            "lock" => LockKind::Lock,
            "election" => LockKind::Election,
            other => return Err(format!("expected lock or election, not {other:?}")),
        };
        let name = self.plain.get(1).ok_or("the name of the lock is missing")?;
        Ok(LockKey::new(kind, parsed(name)?))
    }

    fn first(&self) -> Result<&'a str, String> {
        self.plain.first().copied().ok_or_else(|| "a word is missing".into())
    }

    fn has(&self, word: &str) -> bool {
        self.plain.contains(&word)
    }

    fn value(&self, name: &str) -> Option<&'a str> {
        self.pairs.iter().find(|(n, _)| *n == name).map(|(_, value)| *value)
    }

    fn needed(&self, name: &str) -> Result<&'a str, String> {
        self.value(name).ok_or_else(|| format!("{name}= is missing"))
    }

    fn number<T: FromStr>(&self, name: &str) -> Result<Option<T>, String> {
        self.value(name).map(parsed).transpose()
    }

    /// Parses `3` or `r3`.
    fn revision(&self, name: &str) -> Result<Option<Revision>, String> {
        self.value(name).map(|text| parsed(text.trim_start_matches('r'))).transpose()
    }

    fn ms(&self, name: &str) -> Result<Option<u64>, String> {
        self.value(name).map(ms).transpose()
    }
}

fn parsed<T: FromStr>(text: &str) -> Result<T, String> {
    text.parse().map_err(|_| format!("cannot read {text:?}"))
}

fn signed_ms(text: &str) -> Result<i64, String> {
    let size =
        i64::try_from(ms(text.trim_start_matches(['+', '-']))?).map_err(|e| e.to_string())?;
    Ok(if text.starts_with('-') { -size } else { size })
}

fn ms(text: &str) -> Result<u64, String> {
    let end = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    let (number, unit) = text.split_at(end);
    let factor = match unit {
        "ms" => 1,
        "s" => 1_000,
        "m" => 60_000,
        "h" => 3_600_000,
        _ => return Err(format!("{text:?} needs a unit: ms, s, m or h")),
    };
    Ok(parsed::<u64>(number)? * factor)
}
