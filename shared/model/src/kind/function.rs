//! Cloud functions as extensions of a MeshExternalService: the function's URL, and how the egress authenticates to it.

use serde::Deserialize;
use serde_json::json;

use super::common::{KumaExtension, SecretRef};
use crate::{url::HttpsUrl, validate::FieldViolations};

const AT: &str = "extension.config";

/// The validated configuration of a cloud function extension.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CloudFunction {
    /// The function's base URL, without a path. Callers supply the path.
    pub url: HttpsUrl,
    pub cloud: CloudProvider,
    /// The name of the Secret with the credentials. If `None`, the egress uses the cloud role of its machine.
    pub secret: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CloudProvider {
    /// Requests are signed for this region and service.
    Aws { region: String, service: String },
    /// Requests have an ID token for this audience.
    Google { audience: String },
    /// Requests carry an access token for `scope`. The egress gets the token from the tenant's endpoint under the URL `login`.
    Azure { scope: String, login: HttpsUrl },
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Config {
    url: String,
    credentials: Credentials,
    region: Option<String>,
    service: Option<String>,
    audience: Option<String>,
    scope: Option<String>,
    login_url: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Credentials {
    #[serde(rename = "type")]
    kind: CredentialsType,
    secret_ref: Option<SecretRef>,
}

#[derive(Deserialize)]
enum CredentialsType {
    Secret,
    MachineRole,
}

/// A validation error: the field's path and the reason. The path starts with a dot and is relative to [`AT`].
type Refusal = (&'static str, String);

fn refuse<T>(field: &'static str, why: &str) -> Result<T, Refusal> {
    Err((field, why.to_owned()))
}

impl CloudFunction {
    /// Parses and validates the extension. Returns `None` if it is not a cloud function.
    pub fn of(extension: &KumaExtension) -> Option<Result<Self, FieldViolations>> {
        let cloud = match extension.kind.as_str() {
            "AWSLambda" => aws,
            "GoogleCloudRun" => google,
            "AzureFunctions" => azure,
            _ => return None,
        };
        Some(Self::read(extension, cloud).map_err(|(field, why)| {
            let mut found = FieldViolations::default();
            found.add(format!("{AT}{field}"), why);
            found
        }))
    }

    fn read(extension: &KumaExtension, cloud: fn(&mut Config, &HttpsUrl) -> Result<CloudProvider, Refusal>) -> Result<Self, Refusal> {
        let config = extension.config.clone().unwrap_or_else(|| json!({}));
        let mut config: Config = serde_json::from_value(config).map_err(|error| ("", error.to_string()))?;
        let url = origin(".url", &config.url)?;
        let cloud = cloud(&mut config, &url)?;
        let left = [
            (".region", config.region),
            (".service", config.service),
            (".audience", config.audience),
            (".scope", config.scope),
            (".loginUrl", config.login_url),
        ];
        if let Some((field, _)) = left.iter().find(|(_, value)| value.is_some()) {
            return refuse(field, &format!("is not for {}: leave it out", extension.kind));
        }
        let secret = match (config.credentials.kind, config.credentials.secret_ref) {
            (CredentialsType::Secret, Some(secret)) if secret.kind == "Secret" && !secret.name.is_empty() => Some(secret.name),
            (CredentialsType::Secret, _) => return refuse(".credentials.secretRef", "must name a Secret"),
            (CredentialsType::MachineRole, Some(_)) => return refuse(".credentials.secretRef", "is not for MachineRole: leave it out"),
            (CredentialsType::MachineRole, None) if matches!(cloud, CloudProvider::Aws { .. }) => None,
            (CredentialsType::MachineRole, None) => return refuse(".credentials.type", "MachineRole is only for AWSLambda: use a Secret"),
        };
        Ok(Self { url, cloud, secret })
    }
}

fn origin(field: &'static str, text: &str) -> Result<HttpsUrl, Refusal> {
    match HttpsUrl::parse(text) {
        Some(url) if url.path == "/" => Ok(url),
        Some(url) => refuse(field, &format!("must have no path: write https://{}", url.authority())),
        None => refuse(field, "must be an address that begins with https://"),
    }
}

fn word(field: &'static str, text: String) -> Result<String, Refusal> {
    match (1..=2048).contains(&text.len()) && text.bytes().all(|c| c.is_ascii_graphic()) {
        true => Ok(text),
        false => refuse(field, "must be one word"),
    }
}

/// Reads the settings for AWS. Hosts are `ID.lambda-url.REGION.on.aws` and `ID.execute-api.REGION.amazonaws.com`. Source:
/// <https://docs.aws.amazon.com/lambda/latest/dg/urls-configuration.html>.
fn aws(config: &mut Config, url: &HttpsUrl) -> Result<CloudProvider, Refusal> {
    let (service, region) = match url.host.split('.').collect::<Vec<_>>().as_slice() {
        [_, "lambda-url", region, ..] => ("lambda", Some(*region)),
        [_, "execute-api", region, ..] => ("execute-api", Some(*region)),
        _ => ("lambda", None),
    };
    let Some(region) = config.region.take().or(region.map(str::to_owned)) else {
        return refuse(".region", "is required, such as eu-west-1: the url names no region");
    };
    Ok(CloudProvider::Aws {
        region: word(".region", region)?,
        service: word(".service", config.service.take().unwrap_or_else(|| service.to_owned()))?,
    })
}

/// Reads the settings for Google Cloud. Source: <https://cloud.google.com/run/docs/authenticating/service-to-service>.
fn google(config: &mut Config, url: &HttpsUrl) -> Result<CloudProvider, Refusal> {
    let audience = config.audience.take().unwrap_or_else(|| format!("https://{}", url.authority()));
    Ok(CloudProvider::Google {
        audience: word(".audience", audience)?,
    })
}

/// Reads the settings for Azure. Source: <https://learn.microsoft.com/entra/identity-platform/v2-oauth2-client-creds-grant-flow>.
fn azure(config: &mut Config, _: &HttpsUrl) -> Result<CloudProvider, Refusal> {
    let Some(scope) = config.scope.take() else {
        return refuse(".scope", "is required: the application ID URI of the function app and /.default");
    };
    let login = config.login_url.take();
    Ok(CloudProvider::Azure {
        scope: word(".scope", scope)?,
        login: origin(".loginUrl", login.as_deref().unwrap_or("https://login.microsoftonline.com"))?,
    })
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;
    use crate::Kind;

    fn spec(kind: &str, more: Value) -> Value {
        let credentials = json!({"type": "Secret", "secretRef": {"kind": "Secret", "name": "a"}});
        let mut config = json!({"url": "https://abc.lambda-url.eu-west-1.on.aws/", "credentials": credentials});
        config.as_object_mut().unwrap().extend(more.as_object().cloned().unwrap());
        json!({"match": {"port": 80, "protocol": "http"}, "extension": {"type": kind, "config": config}})
    }

    #[test]
    fn aws_region_and_service_are_derived_from_the_url() {
        for (url, region, service) in [
            ("https://abc.lambda-url.eu-west-1.on.aws", "eu-west-1", "lambda"),
            ("https://abc.execute-api.us-east-2.amazonaws.com", "us-east-2", "execute-api"),
        ] {
            let extension = serde_json::from_value(spec("AWSLambda", json!({"url": url}))["extension"].take()).unwrap();
            let (region, service) = (region.into(), service.into());
            assert_eq!(
                CloudFunction::of(&extension).unwrap().unwrap().cloud,
                CloudProvider::Aws { region, service }
            );
        }
    }

    #[test]
    fn invalid_spec_error_names_the_field() {
        let refused = |spec: &Value| Kind::MeshExternalService.written(spec).unwrap_err().to_string();
        for (kind, more, begin) in [
            ("AWSLambda", json!({"url": "http://a.test"}), ".url: must be an address"),
            (
                "AWSLambda",
                json!({"url": "https://a.test/api"}),
                ".url: must have no path: write https://a.test",
            ),
            ("AWSLambda", json!({"url": "https://a.test"}), ".region: is required"),
            ("AWSLambda", json!({"scope": "a"}), ".scope: is not for AWSLambda"),
            ("AWSLambda", json!({"regoin": "a"}), ": unknown field `regoin`"),
            ("AWSLambda", json!({"credentials": {"type": "Secret"}}), ".credentials.secretRef"),
            (
                "GoogleCloudRun",
                json!({"credentials": {"type": "MachineRole"}}),
                ".credentials.type",
            ),
            ("AzureFunctions", json!({}), ".scope: is required"),
        ] {
            let found = refused(&spec(kind, more));
            assert!(found.starts_with(&format!("{AT}{begin}")), "{found}");
        }
        let mut of_tcp = spec("GoogleCloudRun", json!({}));
        assert!(Kind::MeshExternalService.written(&of_tcp).is_ok());
        of_tcp["match"]["protocol"] = json!("tcp");
        assert!(refused(&of_tcp).starts_with("match.protocol"));
    }
}
