//! `roster token` and `roster whoami`. Token secrets are generated locally, and only the token's
//! hash is sent to the cluster.

use std::fs;
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use roster_client::{Call, Client, Code, Error, Outcome, path};
use roster_registry::access::Grant;
use roster_registry::command::FLEET_LIMITS_SINCE;
use roster_registry::duration::Span;
use roster_registry::names::TokenName;
use roster_registry::quota::{Quota, Quotas};
use roster_wire::cluster::ClusterView;
use roster_wire::query::DeleteTokenParams;
use roster_wire::scalar::{Integer, Millis};
use roster_wire::token::{
    NameList, PREFIX, RevocationView, SecretView, TokenBody, TokenChanged, TokenList, TokenView,
    WhoamiView,
};
use rustls::crypto::aws_lc_rs::default_provider;
use sha2::{Digest, Sha256};

use crate::commands::quotas::{self, QuotaSetting};
use crate::commands::target::{Target, dry_run};
use crate::connect::connection::ConnectionOptions;
use crate::files::{PRIVATE, StagedFile, rename_to_old};
use crate::show::escape::escaped;
use crate::show::output::{
    CommandError, Output, confirm, counted, counted_names, note, print, print_name, print_response,
};

#[derive(Debug, clap::Args)]
pub struct TokenCommands {
    #[command(subcommand)]
    what: TokenCommand,
}

#[derive(Debug, clap::Subcommand)]
enum TokenCommand {
    /// Create an access token and print it
    ///
    /// The token is shown only once, since the cluster stores only its hash. To use it, run
    /// `roster login`, or set ROSTER_TOKEN. Creating a token needs the grant `admin *`. For the
    /// first token, run this command on a node, as root, with ROSTER_DATA_DIR set to the node's
    /// data directory.
    ///
    /// A grant is a permission, written as 'LEVEL PATTERN'. The pattern is a name, a prefix
    /// (`pay-*`) or `*`, and is matched against the names of apps, shard sets, locks and elections.
    /// Each access level includes the previous ones: `read` (list and watch), `join` (register
    /// instances and acquire locks), `operate` (change settings, and modify what other clients have
    /// registered), `admin` (manage tokens and nodes; the pattern must be `*`).
    ///
    /// The keys of the key-value store have their own levels, `read-keys` and `write-keys`, as in
    /// 'write-keys service/*'. Of the other grants, only `admin *` covers keys.
    ///
    /// Quotas stop one token from exhausting shared resources. By default, a token can store up to
    /// 100,000 objects (quota `objects`) with a total size of 64MiB (`bytes`), and can create 100
    /// shard sets (`shard_sets`). It can also use up to a quarter of each node's capacity for
    /// connections (`connections`), watches (`watches`), data in transit (`bytes_in_flight`) and
    /// expensive requests (`work_percent`). A token with `admin *` has no quotas unless you set
    /// them.
    ///
    /// To allow requests without a token, create a token named `anonymous`; its grants apply to
    /// those requests.
    #[command(
        after_help = "Example: roster token create ci --grant 'join pay-*' --grant 'read *' --expires 90d"
    )]
    Create(Create),
    /// Show all tokens with their grants and storage usage
    List(Target),
    /// Show a token's grants, quotas and current usage
    ///
    /// For the quotas `objects` and `bytes`, the usage shown is for the whole cluster. For the
    /// other quotas, it is only for the node that handled this request.
    Show(TokenRef),
    /// Replace the grants (permissions) of a token, or change its quotas; `roster token create
    /// --help` explains both
    ///
    /// The token's instances and locks that the new grants do not permit are removed; the command
    /// lists them and asks first. Persistent instances stay.
    #[command(
        after_help = "Example: roster token update ci --grant 'join pay-*' --quota bytes=1GiB"
    )]
    Update(Update),
    /// Give a token a new secret and print the new token
    ///
    /// The old secret stops working immediately, unless you pass --overlap.
    #[command(after_help = "Example: roster token rotate ci --overlap 1h --out /etc/roster/token")]
    Rotate(Rotate),
    /// Revoke a token; its sessions and open watches end, and further requests are rejected
    ///
    /// The instances and locks of the token's sessions are removed; the command lists them and asks
    /// first. Its persistent instances stay, unless you pass --delete-persistent.
    #[command(after_help = "Example: roster token revoke ci")]
    Revoke(Revoke),
}

#[derive(Debug, clap::Args)]
struct Create {
    /// Name of the token: lower-case letters, digits and `-`
    name: TokenName,
    /// Permission to grant, such as 'join pay-*'; can be repeated. A token without grants can only
    /// read /metrics and the status of the nodes, which is enough for Prometheus
    #[arg(long = "grant", value_name = "GRANT")]
    grants: Vec<Grant>,
    /// Override a default quota, such as objects=100000 or bytes=1GiB; can be repeated
    #[arg(long = "quota", value_name = "NAME=LIMIT")]
    quotas: Vec<QuotaSetting>,
    /// Duration (90d) or time (2026-11-21T20:00:00Z) after which the token expires [default: never]
    #[arg(long, value_name = "DURATION|TIME")]
    expires: Option<String>,
    /// Free-form description, shown by `roster token list`
    #[arg(long, value_name = "TEXT")]
    note: Option<String>,
    /// Write the token to this new file, which only its owner can read, instead of printing it
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
    #[command(flatten)]
    connection: ConnectionOptions,
}

#[derive(Debug, clap::Args)]
struct TokenRef {
    /// Name of the token
    name: TokenName,
    #[command(flatten)]
    target: Target,
}

#[derive(Debug, clap::Args)]
struct Update {
    /// Name of the token
    name: TokenName,
    /// Grant to set, such as 'join pay-*'; can be repeated. Replaces all existing grants
    #[arg(long = "grant", required_unless_present = "quotas", value_name = "GRANT")]
    grants: Vec<Grant>,
    /// Quota to set, such as objects=100000, bytes=1GiB or watches=default; can be repeated. Other
    /// quotas are unchanged
    #[arg(long = "quota", value_name = "NAME=LIMIT")]
    quotas: Vec<QuotaSetting>,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    target: Target,
}

#[derive(Debug, clap::Args)]
struct Revoke {
    /// Name of the token
    name: TokenName,
    /// Also remove the persistent instances that the token registered, for example because the
    /// token has leaked. This also works if the token is already revoked
    #[arg(long)]
    delete_persistent: bool,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    target: Target,
}

#[derive(Debug, clap::Args)]
struct Rotate {
    /// Name of the token
    name: TokenName,
    /// Keep the old secret valid for this long, so that clients can switch over. This never extends
    /// the old secret's expiry time
    #[arg(long, default_value = "0s", value_name = "DURATION")]
    overlap: Span,
    /// Duration (90d) or time (2026-11-21T20:00:00Z) after which the new secret expires. Required
    /// if the old secret has expired [default: the same lifetime as the old secret, starting now]
    #[arg(long, value_name = "DURATION|TIME")]
    expires: Option<String>,
    /// Write the token to this file instead of printing it. A new file is readable only by its
    /// owner; a file with the old secret is replaced and keeps its owner, group and mode
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
    /// Do not ask before ending the overlap of an earlier rotation
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    connection: ConnectionOptions,
}

/// Returns a secret's total lifetime, from creation to expiry; `None` if it does not expire.
fn lifetime(secret: &SecretView) -> Option<Millis> {
    secret.expires_at?.0.checked_sub(secret.created_at.0).map(Millis)
}

/// Returns a request body that sets a token's grants, quotas and note, and leaves its secrets
/// unchanged.
pub(crate) fn token_body(grants: &[String], quotas: Quotas, note: Option<&str>) -> TokenBody {
    let quotas = quotas.into_iter().map(|(quota, limit)| (quota, Some(Integer(limit))));
    TokenBody {
        grants: grants.iter().map(Into::into).collect(),
        quotas: Some(quotas.collect()),
        sha256: None,
        expires: None,
        overlap: None,
        note: note.map(Into::into),
    }
}

impl TokenCommands {
    pub async fn run(self) -> Result<(), CommandError> {
        match self.what {
            TokenCommand::Create(create) => create.run().await,
            TokenCommand::List(target) => {
                target.read(async |client| list(client, &target).await).await
            }
            TokenCommand::Show(TokenRef { name, target }) => {
                let rows = |token: TokenView| {
                    let usage = quotas::rows(&target, &token.usage);
                    format!("{}\n\n{usage}", rows(&target, &[token]).trim_end())
                };
                target.show(Call::get(token_path(&name)?), name.as_str(), rows).await
            }
            TokenCommand::Update(update) => update.run().await,
            TokenCommand::Rotate(rotate) => rotate.run().await,
            TokenCommand::Revoke(revoke) => revoke.run().await,
        }
    }
}

fn token_path(name: &TokenName) -> Result<String, Error> {
    path(&["v1", "tokens", name.as_str()])
}

async fn list(client: &Client, target: &Target) -> Result<(), CommandError> {
    let response = client.send(Call::get("/v1/tokens".into())).await?;
    if target.output == Output::Name {
        return response
            .json::<TokenList>()?
            .tokens
            .iter()
            .try_for_each(|token| print_name(&token.name));
    }
    print_response(target.output, &response, "", || {
        Ok(rows(target, &response.json::<TokenList>()?.tokens))
    })
}

/// Returns a table of tokens.
fn rows(target: &Target, tokens: &[TokenView]) -> String {
    let mut table =
        target.table(&["TOKEN", "GRANTS", ">OBJECTS", ">BYTES", "EXPIRES", "NOTE", "+>REVISION"]);
    for TokenView { name, grants, usage, note, secrets, revision, .. } in tokens {
        let end = match secrets.last() {
            None if name == "anonymous" => "-".to_owned(),
            None => "expired".to_owned(),
            Some(secret) => secret.expires_at.map_or_else(|| "never".into(), |at| at.to_string()),
        };
        let [objects, bytes] = [Quota::Objects, Quota::Bytes].map(|it| quotas::used(usage, it));
        table.row(&[name, &grants.join(", "), &objects, &bytes, &end, note, revision]);
    }
    table.text()
}

impl Create {
    async fn run(self) -> Result<(), CommandError> {
        let Self { name, expires, note: description, out, connection, .. } = &self;
        let client = connection.connection()?.client()?;
        let quotas = quotas::changed(Quotas::new(), &self.quotas);
        let mut body = token_body(&grant_strings(&self.grants), quotas, description.as_deref());
        body.expires = expires.as_ref().map(Into::into);
        let call = Call::put(token_path(name)?).if_absent();
        if name.is_anonymous() {
            client.send(call.json(&body)?).await?;
            let grants = grant_strings(&self.grants).join(", ");
            return print(&format!("requests without a token now have these grants: {grants}"));
        }
        let token = NewToken::new(name, out.as_deref(), false)?;
        body.sha256 = Some(token.sha256().into());
        token.register(&client, call.json(&body)?).await
    }
}

impl Update {
    async fn run(self) -> Result<(), CommandError> {
        let Self { name, grants, quotas: settings, yes, target } = &self;
        let client = target.client()?;
        let current = read(&client, name).await?;
        let text = if grants.is_empty() {
            format!("the quotas of token {name} were updated")
        } else {
            format!("token {name} now has these grants: {}", grant_strings(grants).join(", "))
        };
        let grants = if grants.is_empty() { current.grants.clone() } else { grant_strings(grants) };
        let lost = Vec::from_iter(current.grants.into_iter().filter(|it| !grants.contains(it)));
        let quotas = quotas::changed(current.quotas, settings);
        let body = token_body(&grants, quotas, Some(&current.note));
        let call = Call::put(token_path(name)?).if_unchanged_since(current.revision).json(&body)?;
        if lost.is_empty() {
            return target.send(call, name.as_str(), |_: TokenChanged| text).await;
        }
        let lost = escaped(&lost.join(", "));
        let action = format!("take the grants {lost} from token {name}");
        let effects = confirm_revocation(&client, &call, &action, *yes).await?;
        let text = |_: TokenChanged| format!("{text}\nit no longer has: {lost}{effects}");
        target.send(call, name.as_str(), text).await
    }
}

impl Revoke {
    async fn run(self) -> Result<(), CommandError> {
        let Self { name, delete_persistent, yes, target } = self;
        let call =
            Call::delete(token_path(&name)?).params(&DeleteTokenParams { delete_persistent })?;
        let action = format!("revoke token {name}");
        let effects = confirm_revocation(&target.client()?, &call, &action, yes).await?;
        let text = |_: TokenChanged| format!("token {name} is revoked{effects}");
        target.send(call, name.as_str(), text).await
    }
}

/// Finds out what `call` would take from a token, and asks for confirmation if it removes instances
/// or locks, or releases hosts. `action` describes the call. Returns the lines to print after it has
/// succeeded.
async fn confirm_revocation(
    client: &Client,
    call: &Call,
    action: &str,
    yes: bool,
) -> Result<String, CommandError> {
    let effects: RevocationView = match dry_run(client, call.clone()).await {
        Ok((_, effects)) => effects,
        // Nodes of version 0.1 have no dry run.
        Err(error) if error.is(Code::UnknownField) => {
            let removed = "the instances and locks that depend on that, also persistent instances";
            confirm(yes, &format!("{action}, and remove {removed}"))?;
            return Ok(String::new());
        }
        Err(error) => return Err(error.into()),
    };
    let describe = |list: &NameList, noun| counted_names(list.count, noun, &list.names);
    let instances = describe(&effects.removed_instances, "instance");
    let locks = describe(&effects.locks, "lock request");
    let keys = (effects.held_keys > 0)
        .then(|| format!("its hold on {}", counted(effects.held_keys, "key")));
    let removed = Vec::from_iter(instances.into_iter().chain(locks).chain(keys)).join(" and ");
    let removed = Some(removed).filter(|text| !text.is_empty());
    let hosts = describe(&effects.hosts, "host");
    if removed.is_some() || hosts.is_some() {
        let remove = removed.iter().map(|removed| format!(", and remove {removed}"));
        let release = hosts.iter().map(|hosts| format!(", and release {hosts} to any token"));
        confirm(yes, &format!("{action}{}", String::from_iter(remove.chain(release))))?;
    }
    let mut lines = removed.map(|removed| format!("\nremoved: {removed}")).unwrap_or_default();
    if let Some(kept) = describe(&effects.kept_instances, "persistent instance") {
        lines += &format!("\nkept: {kept}; `roster token revoke --delete-persistent` removes them");
    }
    if let Some(hosts) = hosts {
        lines += &format!("\nreleased to the next token that runs an agent there: {hosts}");
    }
    Ok(lines)
}

impl Rotate {
    async fn run(self) -> Result<(), CommandError> {
        let Self { name, overlap, expires, out, yes, connection } = &self;
        let client = connection.connection()?.client()?;
        let current = read(&client, name).await?;
        let expires = match current.secrets.last() {
            _ if expires.is_some() => expires.clone(),
            // A token without secrets has expired. The exception is `anonymous`, which never has
            // one: send its request anyway, so that the cluster explains the rejection.
            None if !name.is_anonymous() => {
                let why = format!(
                    "the last secret of token {name} has expired; use --expires to set the lifetime \
                     of the new secret"
                );
                return Err(Error::Invalid(why).into());
            }
            last => last.and_then(lifetime).map(|lifetime| lifetime.to_string()),
        };
        if !overlap.0.is_zero() && current.secrets.len() > 1 {
            // An older cluster drops the oldest secret instead of rejecting the rotation.
            let cluster: ClusterView =
                client.send(Call::get("/v1/cluster".into())).await?.json()?;
            if cluster.cluster_version < FLEET_LIMITS_SINCE {
                let action = format!(
                    "until `roster cluster upgrade`, token {name} can have only 2 secrets; end the \
                     overlap of the oldest one now"
                );
                confirm(*yes, &action)?;
            }
        }
        out.as_deref().map_or(Ok(()), |file| require_file_of(name, file))?;
        let token = NewToken::new(name, out.as_deref(), true)?;
        let body = TokenBody {
            sha256: Some(token.sha256().into()),
            expires: expires.map(Into::into),
            overlap: Some(overlap.0.into()),
            ..token_body(&current.grants, current.quotas, Some(&current.note))
        };
        let call = Call::put(token_path(name)?).if_unchanged_since(current.revision);
        token.register(&client, call.json(&body)?).await
    }
}

/// Fails if `file` contains anything but a secret of the token `name`, which would be lost when the
/// file is replaced.
fn require_file_of(name: &TokenName, file: &Path) -> Result<(), CommandError> {
    if !file.is_file() {
        return Ok(());
    }
    let content = fs::read(file)
        .map_err(|e| format!("cannot read {}, so it is not replaced: {e}", file.display()))?;
    let content = content.trim_ascii();
    let is_one_secret = content.starts_with(format!("{PREFIX}{name}_").as_bytes())
        && !content.iter().any(u8::is_ascii_whitespace);
    if content.is_empty() || is_one_secret {
        return Ok(());
    }
    Err(CommandError::Failed(format!(
        "{} contains something other than token {name}; choose another file, or delete it first",
        file.display()
    )))
}

async fn read(client: &Client, name: &TokenName) -> Result<TokenView, Error> {
    client.send(Call::get(token_path(name)?)).await?.json()
}

fn grant_strings(grants: &[Grant]) -> Vec<String> {
    grants.iter().map(ToString::to_string).collect()
}

/// A newly generated token that has not been printed or saved yet.
struct NewToken<'a> {
    name: &'a TokenName,
    text: String,
    /// The destination path, and a temporary file that already contains the token. The file is
    /// written before the token's hash is sent to the cluster, so that a full disk cannot cause a
    /// valid token to be lost.
    out: Option<(&'a Path, StagedFile<'a>)>,
}

impl<'a> NewToken<'a> {
    fn new(
        name: &'a TokenName,
        out: Option<&'a Path>,
        replaces: bool,
    ) -> Result<Self, CommandError> {
        let text = new_token(name)?;
        let write = |path| {
            let file = StagedFile::write(path, PRIVATE, &format!("{text}\n"), replaces)?;
            Ok::<_, CommandError>((path, file.with_access_of_replaced()?))
        };
        let out = out.map(write).transpose()?;
        Ok(Self { name, text, out })
    }

    fn sha256(&self) -> String {
        sha256(&self.text)
    }

    /// Sends the request that stores the token's hash in the cluster, then prints or saves the
    /// token. The token is also printed or saved if the outcome of the request is unknown. If the
    /// request definitely failed, the token is discarded.
    async fn register(self, client: &Client, call: Call) -> Result<(), CommandError> {
        match client.send(call).await {
            Ok(_) => self.deliver(),
            Err(error) => {
                if error.outcome() == Outcome::Unknown {
                    self.deliver_unconfirmed()?;
                }
                Err(error.into())
            }
        }
    }

    fn deliver(self) -> Result<(), CommandError> {
        match self.out {
            Some((path, file)) => {
                file.persist()?;
                note(&format!("token {} was saved to {}", self.name, path.display()));
                Ok(())
            }
            None => {
                note(&format!("copy token {} now; it will not be shown again:", self.name));
                print(&self.text)
            }
        }
    }

    /// Prints or saves a new token that the cluster has not confirmed. The cluster may not have
    /// stored the new token, so the old token may still be valid. An existing token file is
    /// therefore renamed instead of overwritten.
    fn deliver_unconfirmed(self) -> Result<(), CommandError> {
        let name = self.name;
        let old = self.out.as_ref().and_then(|(path, _)| rename_to_old(path));
        self.deliver()?;
        let old = old.map(|old| format!("; the old token file was renamed to {}", old.display()));
        note(&format!(
            "it is unknown whether the cluster stored this token. Run `roster whoami` with it: \
             if it is rejected, token {name} was not changed{}",
            old.unwrap_or_default()
        ));
        Ok(())
    }
}

/// Generates a token string with a new random secret.
pub(crate) fn new_token(name: &TokenName) -> Result<String, CommandError> {
    let mut secret = [0; 32];
    let filled = default_provider().secure_random.fill(&mut secret);
    filled.map_err(|_| CommandError::failed("cannot get random bytes for the secret"))?;
    Ok(format!("rst_{name}_{}", URL_SAFE_NO_PAD.encode(secret)))
}

/// Returns the SHA-256 hash of a token. The cluster stores only this hash.
pub(crate) fn sha256(token: &str) -> String {
    hex::encode(Sha256::digest(token))
}

/// Formats the caller's token name and grants.
pub(crate) fn caller_text(WhoamiView { name, grants, .. }: &WhoamiView) -> String {
    escaped(&match name {
        None => "the cluster is open: all operations are allowed without a token".into(),
        Some(name) if grants.is_empty() => format!("{name} has no grants"),
        Some(name) => format!("{name} may: {}", grants.join(", ")),
    })
}

#[derive(Debug, clap::Args)]
pub struct Whoami {
    #[command(flatten)]
    target: Target,
}

impl Whoami {
    pub async fn run(self) -> Result<(), CommandError> {
        self.target.read(async |client| self.show(client).await).await
    }

    async fn show(&self, client: &Client) -> Result<(), CommandError> {
        let response = client.send(Call::get("/v1/whoami".into())).await?;
        let caller: WhoamiView = response.json()?;
        let name = caller.name.as_deref().unwrap_or_default();
        let usage = if caller.usage.iter().any(|usage| usage.limit.is_some()) {
            format!("\n\n{}", quotas::rows(&self.target, &caller.usage))
        } else {
            String::new()
        };
        print_response(self.target.output, &response, name, || Ok(caller_text(&caller) + &usage))
    }
}
