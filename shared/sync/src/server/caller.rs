//! Identifies and authenticates a calling zone from its gRPC metadata: zone name, token and features. A caller with an invalid name or token
//! is rejected before anything else happens. Source: Kuma, `pkg/kds/util/client_id.go` and `pkg/kds/features.go`.

use time::OffsetDateTime;
use tonic::{Status, metadata::MetadataMap};
use ursa_model::ZoneName;
use ursa_runtime::config::RedactedValue;
use ursa_state::GlobalRevision;

use crate::{
    digest::{self, ResourceHash},
    peer::{INSTANCE_HEADER, KdsPeerFeatures, RESUME_HEADER, SESSION_HEADER},
    ports::{ZoneAuth, ZoneAuthDenied},
    revision,
};

/// Maximum length of a stored instance id.
const MAX_INSTANCE: usize = 128;

/// A zone that was authenticated.
#[derive(Clone, Debug)]
pub(super) struct Caller {
    pub(super) zone: ZoneName,
    /// The id of the zone's process. Empty for stock zones.
    pub(super) instance: String,
    /// The session number of the zone's process. A later connection of the same process has a higher number. It is 0 for stock Kuma zones.
    pub(super) session: u64,
    /// The features in the gRPC metadata. The features in the node metadata arrive later, with the first request.
    pub(super) features: KdsPeerFeatures,
    /// The revision and the digest over all kinds that the zone says it has stored.
    pub(super) resume: Option<(GlobalRevision, ResourceHash)>,
    pub(super) token: Option<RedactedValue<String>>,
    /// When the token was accepted.
    pub(super) accepted: OffsetDateTime,
    /// The zone compresses its messages.
    pub(super) compressed: bool,
}

impl Caller {
    pub(super) fn of(metadata: &MetadataMap, auth: &dyn ZoneAuth) -> Result<Self, Status> {
        let text = |key: &'static str| metadata.get(key).and_then(|v| v.to_str().ok());
        let name = text("client-id").ok_or_else(|| Status::invalid_argument("metadata client-id (the zone's name) is missing"))?;
        let zone: ZoneName = name
            .parse()
            .map_err(|err| Status::invalid_argument(format!("metadata client-id is not a zone name: {err}")))?;
        let token = match metadata.get("authorization").map(|v| v.to_str()) {
            None => None,
            Some(Ok(value)) => Some(bearer(value)),
            Some(Err(_)) => return Err(Status::unauthenticated("metadata authorization is not text")),
        };
        let accepted = OffsetDateTime::now_utc();
        auth.check(&zone, token).map_err(|denied| {
            let zone = zone.as_str();
            let command = format!("ursactl token zone --zone {zone} --valid-for 720h");
            let text = format!("zone {zone:?}: {denied}; to make a token for it, run `{command}` against this global control plane");
            match denied {
                ZoneAuthDenied::Missing | ZoneAuthDenied::Invalid(_) => Status::unauthenticated(text),
                ZoneAuthDenied::OtherZone { .. } => Status::permission_denied(text),
            }
        })?;
        let features = metadata
            .get_all("features")
            .iter()
            .filter_map(|v| v.to_str().ok())
            .flat_map(|v| v.split(','));
        Ok(Self {
            zone,
            instance: text(INSTANCE_HEADER).unwrap_or_default().chars().take(MAX_INSTANCE).collect(),
            session: text(SESSION_HEADER).and_then(|n| n.parse().ok()).unwrap_or_default(),
            features: KdsPeerFeatures::from_names(features),
            resume: text(RESUME_HEADER).and_then(resume),
            token: token.map(|token| RedactedValue::new(token.to_owned())),
            accepted,
            compressed: text("grpc-encoding") == Some("gzip"),
        })
    }
}

/// Parses the resume header, `<history>:<revision>/<digest>`.
fn resume(text: &str) -> Option<(GlobalRevision, ResourceHash)> {
    let (at, sum) = text.split_once('/')?;
    Some((revision::parse(at)?, digest::parse(sum)?))
}

/// Returns the token without its optional `Bearer ` prefix.
fn bearer(value: &str) -> &str {
    match value.get(..7) {
        Some(scheme) if scheme.eq_ignore_ascii_case("bearer ") => value[7..].trim(),
        _ => value.trim(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Only(&'static str);
    impl ZoneAuth for Only {
        fn check(&self, zone: &ZoneName, token: Option<&str>) -> Result<(), ZoneAuthDenied> {
            match token {
                None => Err(ZoneAuthDenied::Missing),
                Some(token) if token == self.0 => Ok(()),
                Some(_) => Err(ZoneAuthDenied::OtherZone {
                    token_zone: format!("not-{zone}"),
                }),
            }
        }
    }

    fn metadata(pairs: &[(&'static str, &str)]) -> MetadataMap {
        let mut out = MetadataMap::new();
        for (key, value) in pairs {
            out.append(*key, value.parse().unwrap());
        }
        out
    }

    #[test]
    fn caller_is_read_from_its_metadata() {
        let pairs = [
            ("client-id", "east"),
            ("authorization", "Bearer t"),
            ("features", "hash-suffix"),
            ("features", "ursa-progress"),
            ("grpc-encoding", "gzip"),
        ];
        let caller = Caller::of(&metadata(&pairs), &Only("t")).unwrap();
        assert_eq!(
            (caller.zone.as_str(), caller.token.is_some(), caller.compressed),
            ("east", true, true)
        );
        assert!(
            caller
                .features
                .contains(KdsPeerFeatures::PROGRESS.with(KdsPeerFeatures::HASH_SUFFIX))
        );
        assert!(Caller::of(&metadata(&[("client-id", "east"), ("authorization", "t")]), &Only("t")).is_ok());
    }

    #[test]
    fn invalid_caller_metadata_is_rejected_with_a_reason() {
        let code = |pairs: &[(&'static str, &str)]| Caller::of(&metadata(pairs), &Only("t")).err().unwrap();
        assert_eq!(code(&[]).code(), tonic::Code::InvalidArgument);
        assert_eq!(
            code(&[("client-id", "East_1"), ("authorization", "t")]).code(),
            tonic::Code::InvalidArgument
        );
        assert_eq!(code(&[("client-id", "east")]).code(), tonic::Code::Unauthenticated);
        let denied = code(&[("client-id", "east"), ("authorization", "other")]);
        assert_eq!(denied.code(), tonic::Code::PermissionDenied);
        assert!(
            denied
                .message()
                .contains("the token is for zone \"not-east\"; to make a token for it, run `ursactl token zone --zone east "),
            "{}",
            denied.message()
        );
    }
}
