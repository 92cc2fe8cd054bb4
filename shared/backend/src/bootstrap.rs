//! Creates the resources that every control plane starts with: the default Mesh, a zone's own Zone resource, the HostnameGenerators, the
//! token signing keys, the first administrator's token, and the id of the deployment.
//!
//! The resources are created in one atomic changeset. The operation is idempotent, and several nodes may run it at the same time.
//!
//! Source: Kuma, `pkg/defaults` and `pkg/plugins/authn/api-server/tokens/admin_token_bootstrap.go`. Unlike in Kuma, a federated zone has
//! its own administrators. Ursa never trusts a client just because of its IP address, and does not sync the global control plane's user
//! token keys to zones.

use std::time::Duration;

use futures::future::BoxFuture;
use time::OffsetDateTime;
use tokio::task::spawn_blocking;
use tracing::{error, info};
use ursa_model::{
    Kind, ResourceKey, Timestamp,
    kind::{
        config::{CLUSTER_ID, Config},
        hostname_generator,
        mesh::{Mesh, complete_labels},
    },
    resource::InvalidResourceKey,
};
use ursa_pki::token::{self, SigningKey, TokenIssueError, TokenSecretFamily, UserClaims};
use ursa_runtime::error::ErrorChain;
use ursa_state::{Changeset, RequestId, ResourceCatalog, Revision, StoreView, WriteOp};
use uuid::Uuid;

use crate::{
    ADMIN, ApiBackend, CONTROL_PLANE, ControlPlaneMode, ProposeError, ReadFreshness, StoreUnavailable,
    defaults::{self, create, secret, signing_keys},
    keys,
};

/// Lifetime of the first administrator's token.
const ADMIN_TOKEN_LIFE: Duration = Duration::from_secs(10 * 365 * 24 * 3600);
/// Number of attempts if another node writes the same resources at the same time. The next attempt sees what the other node wrote.
const ATTEMPTS: usize = 5;

/// Options for the resources to create.
#[derive(Clone, Debug)]
pub struct BootstrapOptions {
    /// Create the Mesh `default`. Ignored in a federated zone, where the global control plane owns the meshes. Default true.
    pub default_mesh: bool,
    /// Create the administrator's token. Default true.
    pub admin_token: bool,
}

impl Default for BootstrapOptions {
    fn default() -> Self {
        Self {
            default_mesh: true,
            admin_token: true,
        }
    }
}

/// The result of [`ensure_defaults`].
#[derive(Clone)]
pub struct BootstrapResult {
    /// A revision at which all default resources exist.
    pub revision: Revision,
    /// How many resources were created.
    pub created: usize,
    /// The content of the GlobalSecret `admin-user-token`. It is a credential, so do not log it.
    pub admin_token: Option<String>,
    /// Id of the deployment. A federated zone gets it from its global control plane.
    pub cluster_id: Option<String>,
}

/// Why the defaults could not be created.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot read the state")]
    Read(#[from] StoreUnavailable),
    #[error("cannot write the default resources")]
    Write(#[from] ProposeError),
    #[error("other nodes kept writing the same resources")]
    Contended,
    #[error("cannot make a default resource")]
    Make(#[source] Box<dyn std::error::Error + Send + Sync>),
    #[error("cannot sign the administrator's token")]
    Sign(#[source] TokenIssueError),
}

impl Error {
    /// Whether a later attempt may succeed.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Read(_) | Self::Contended => true,
            Self::Write(ProposeError::Unavailable(_) | ProposeError::Unknown | ProposeError::NoSpace(_)) => true,
            Self::Write(ProposeError::TooLarge { .. } | ProposeError::Unsupported(_)) | Self::Make(_) | Self::Sign(_) => false,
        }
    }
}

impl From<defaults::Error> for Error {
    fn from(error: defaults::Error) -> Self {
        Self::Make(Box::new(error))
    }
}

impl From<InvalidResourceKey> for Error {
    fn from(error: InvalidResourceKey) -> Self {
        Self::Make(Box::new(error))
    }
}

/// Creates the default resources that are missing.
///
/// # Errors
/// If [`Error::is_retryable`] is true for the error, retry with a back-off.
pub fn ensure_defaults<'a>(
    backend: &'a dyn ApiBackend,
    site: &'a ControlPlaneMode,
    options: &'a BootstrapOptions,
) -> BoxFuture<'a, Result<BootstrapResult, Error>> {
    Box::pin(async move {
        let created = create_missing(backend, site, Some(options)).await?;
        Ok(found(&backend.catalog(ReadFreshness::Linearizable).await?, created))
    })
}

/// Adds the dataplane token signing key and the default policies to every Mesh that lacks the key. Such a Mesh was created by `kubectl`, not through
/// this API. Returns the number of resources created.
///
/// # Errors
/// Fails in the same cases as [`ensure_defaults`].
pub fn complete_meshes<'a>(backend: &'a dyn ApiBackend, site: &'a ControlPlaneMode) -> BoxFuture<'a, Result<usize, Error>> {
    Box::pin(create_missing(backend, site, None))
}

/// Creates missing default resources, and returns how many were created. With `options`, it creates the control plane's own defaults.
/// Without, it creates the defaults of each mesh.
async fn create_missing(backend: &dyn ApiBackend, site: &ControlPlaneMode, options: Option<&BootstrapOptions>) -> Result<usize, Error> {
    for _ in 0..ATTEMPTS {
        let catalog = backend.catalog(ReadFreshness::Linearizable).await?;
        let ops = match options {
            Some(options) => missing(&catalog, site, options).await?,
            None => missing_of_meshes(&catalog, site).await?,
        };
        let created = ops.len();
        if created == 0 {
            return Ok(0);
        }
        let mut set = Changeset::atomic(RequestId(Uuid::new_v4().as_u128()), Timestamp::now(), ops);
        set.actor = CONTROL_PLANE.into();
        let applied = backend.propose(set).await?;
        if applied.rejected.is_none() {
            info!(created, revision = applied.revision, "created the default resources");
            return Ok(created);
        }
    }
    Err(Error::Contended)
}

async fn missing_of_meshes(catalog: &ResourceCatalog, site: &ControlPlaneMode) -> Result<Vec<WriteOp>, Error> {
    let mut ops = Vec::new();
    for mesh in catalog.list(Kind::Mesh) {
        if !keys::has_key(catalog, &TokenSecretFamily::dataplane(mesh.name()), mesh.name()) {
            let skip = mesh
                .spec::<Mesh>()
                .map(|mesh| mesh.skip_creating_initial_policies)
                .unwrap_or_default();
            ops.extend(defaults::of_mesh(site, catalog, mesh.name(), &skip).await?);
        }
    }
    Ok(ops)
}

/// Returns the content of the GlobalSecret `admin-user-token`. It is a credential, so do not log it.
pub fn admin_token_in(view: &StoreView) -> Option<String> {
    let key = ResourceKey::new(Kind::GlobalSecret, "", keys::ADMIN_TOKEN).ok()?;
    String::from_utf8(keys::content(view.get(&key)?)).ok()
}

fn found(catalog: &ResourceCatalog, created: usize) -> BootstrapResult {
    BootstrapResult {
        revision: catalog.durable.revision(),
        created,
        admin_token: admin_token_in(&catalog.durable),
        cluster_id: cluster_id(catalog),
    }
}

/// The id of the deployment, if it has one yet.
pub fn cluster_id(catalog: &ResourceCatalog) -> Option<String> {
    let key = ResourceKey::new(Kind::Config, "", CLUSTER_ID).ok()?;
    catalog.get(&key)?.spec::<Config>().ok().map(|c| c.config)
}

async fn missing(catalog: &ResourceCatalog, site: &ControlPlaneMode, options: &BootstrapOptions) -> Result<Vec<WriteOp>, Error> {
    let owns_meshes = !site.is_federated();
    let is_new = match site {
        ControlPlaneMode::Global => cluster_id(catalog).is_none(),
        ControlPlaneMode::Zone { name, .. } => catalog.get(&ResourceKey::new(Kind::Zone, "", name.as_str())?).is_none(),
    };
    let mut ops = Vec::new();
    if owns_meshes {
        if cluster_id(catalog).is_none() {
            let spec = Config {
                config: Uuid::new_v4().to_string(),
            };
            let spec = serde_json::to_value(spec).map_err(|error| Error::Make(Box::new(error)))?;
            ops.push(create(site, ResourceKey::new(Kind::Config, "", CLUSTER_ID)?, spec, None));
        }
        if !keys::has_key(catalog, &TokenSecretFamily::zone(), "") {
            ops.push(new_key(site, &TokenSecretFamily::zone()).await?.0);
        }
        let default = ResourceKey::mesh_itself("default")?;
        if options.default_mesh && catalog.get(&default).is_none() {
            let mut mesh = create(site, default, serde_json::json!({}), None);
            if let WriteOp::Put(put) = &mut mesh {
                complete_labels(&mut put.labels);
            }
            ops.push(mesh);
            ops.extend(defaults::of_mesh(site, catalog, "default", &[]).await?);
        }
    }
    if let ControlPlaneMode::Zone { name, .. } = site {
        let key = ResourceKey::new(Kind::Zone, "", name.as_str())?;
        if catalog.get(&key).is_none() {
            ops.push(create(site, key, serde_json::json!({}), None));
        }
    }
    // Store the default HostnameGenerators only in a new control plane. An existing control plane may have older nodes that do not know
    // this kind. In that case the defaults apply without being stored.
    if is_new {
        for (name, spec) in hostname_generator::defaults(site.is_global()) {
            ops.push(create(site, ResourceKey::new(Kind::HostnameGenerator, "", name)?, spec, None));
        }
    }
    let users = TokenSecretFamily::user();
    let mut made = None;
    if !keys::has_key(catalog, &users, "") {
        let (op, key) = new_key(site, &users).await?;
        ops.push(op);
        made = Some(key);
    }
    if options.admin_token && !has_admin_token(catalog) {
        let signing = match made {
            Some(key) => Ok(("1".to_owned(), key)),
            None => {
                let secrets = keys::of_family(catalog, &users, "");
                blocking(move || Ok(users.signing_key(keys::named(&secrets)))).await?
            }
        };
        match signing {
            Ok((key_id, key)) => ops.push(admin_token(site, catalog, key_id, key).await?),
            // An invalid key must not prevent the API from starting, since it can be replaced only through the API.
            Err(reason) => error!(error = %ErrorChain(&reason), "there is no administrator's token: it cannot be signed"),
        }
    }
    Ok(ops)
}

/// Whether the administrator's token is stored, and has neither been revoked, expired nor lost its signing key.
fn has_admin_token(catalog: &ResourceCatalog) -> bool {
    let known = keys::known(catalog, &TokenSecretFamily::user(), "");
    let check = |token: String| token::validate::<UserClaims>(&token, &known.keys, &known.revoked, OffsetDateTime::now_utc());
    let checked = admin_token_in(&catalog.durable).map(check);
    !matches!(
        checked,
        None | Some(Err(token::Error::Revoked { .. }
            | token::Error::Expired(_)
            | token::Error::UnknownKey(_)))
    )
}

/// Issues an administrator's token, and returns the operation that stores it as the GlobalSecret `admin-user-token`.
///
/// # Errors
/// The token cannot be signed.
pub async fn admin_token(site: &ControlPlaneMode, catalog: &ResourceCatalog, key_id: String, key: SigningKey) -> Result<WriteOp, Error> {
    let claims = UserClaims {
        name: ADMIN.into(),
        groups: vec![ADMIN.into()],
    };
    let issued =
        blocking(move || token::issue(&key, &key_id, &claims, ADMIN_TOKEN_LIFE, OffsetDateTime::now_utc()).map_err(Error::Sign)).await?;
    let key = ResourceKey::new(Kind::GlobalSecret, "", keys::ADMIN_TOKEN)?;
    Ok(defaults::set_secret(site, catalog, key, issued.token.as_bytes())?)
}

/// Generates the first signing key for one type of token (`family`). Returns the operation that stores the key as a GlobalSecret, and the
/// key itself.
async fn new_key(site: &ControlPlaneMode, family: &TokenSecretFamily) -> Result<(WriteOp, SigningKey), Error> {
    let key = signing_keys(1).await?.pop().ok_or_else(|| Error::Make("no key was made".into()))?;
    let op = secret(
        site,
        Kind::GlobalSecret,
        "",
        &family.key_name(1),
        key.private_pem().as_bytes(),
        None,
    )?;
    Ok((op, key))
}

pub(crate) async fn blocking<T: Send + 'static>(work: impl FnOnce() -> Result<T, Error> + Send + 'static) -> Result<T, Error> {
    spawn_blocking(work).await.map_err(|error| Error::Make(Box::new(error)))?
}
