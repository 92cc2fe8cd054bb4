//! Parses credentials for cloud functions, in the file formats that the cloud providers' tools write. Error messages never quote the file's
//! content.

use std::collections::BTreeMap;

use serde_json::Value;
use ursa_model::{kind::function::CloudProvider, url::HttpsUrl};

use crate::external_sources::SecretText;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CloudCredentials {
    Aws {
        key_id: String,
        key: SecretText,
        session_token: Option<SecretText>,
    },
    Google(ServiceAccount),
    Azure {
        tenant: String,
        client_id: String,
        client_secret: SecretText,
    },
}

/// The key file of a service account at Google.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceAccount {
    pub email: String,
    pub key_id: Option<String>,
    pub key_pem: SecretText,
    pub token_url: String,
}

/// The fields of a file. Names are in lower case and without `_`, so `AccessKeyId` and `ACCESS_KEY_ID` are the same.
struct Fields(BTreeMap<String, String>);

impl Fields {
    fn of(text: &str) -> Self {
        let pairs = match serde_json::from_str::<Value>(text) {
            Ok(json) => of_json(&json),
            Err(_) => of_lines(text),
        };
        let plain = |(name, value): (String, String)| (name.to_ascii_lowercase().replace('_', ""), value);
        Self(pairs.into_iter().filter(|(_, value)| !value.is_empty()).map(plain).collect())
    }

    fn get(&self, names: &[&str]) -> Option<&str> {
        names.iter().find_map(|name| self.0.get(*name)).map(String::as_str)
    }

    /// Returns the value of the first field in `names` that exists. Returns `None` if that value is not safe to use in an HTTP header.
    fn word(&self, names: &[&str]) -> Option<&str> {
        self.get(names).filter(|value| value.bytes().all(|byte| byte.is_ascii_graphic()))
    }
}

/// Extracts the fields from JSON. The output of `aws iam create-access-key` and
/// `aws sts assume-role` has them in a nested object.
fn of_json(json: &Value) -> Vec<(String, String)> {
    let fields = json.get("AccessKey").or(json.get("Credentials")).unwrap_or(json);
    let fields = fields.as_object().into_iter().flatten();
    fields
        .filter_map(|(name, value)| Some((name.clone(), value.as_str()?.to_owned())))
        .collect()
}

/// Parses lines of `name = value`. If the file has several profiles, `[default]` is used.
fn of_lines(text: &str) -> Vec<(String, String)> {
    let mut profiles: BTreeMap<&str, Vec<(String, String)>> = BTreeMap::new();
    let mut profile = "default";
    for line in text.lines().map(str::trim).filter(|line| !line.starts_with(['#', ';'])) {
        if line.starts_with('[') {
            profile = line.trim_matches(['[', ']']);
        } else if let Some((name, value)) = line.trim_start_matches("export ").split_once('=') {
            let value = value.trim().trim_matches(['"', '\'']);
            profiles
                .entry(profile)
                .or_default()
                .push((name.trim().to_owned(), value.to_owned()));
        }
    }
    let only = (profiles.len() == 1).then(|| profiles.pop_first()).flatten();
    only.map(|(_, fields)| fields)
        .or_else(|| profiles.remove("default"))
        .unwrap_or_default()
}

impl CloudCredentials {
    /// Parses the credentials for a cloud.
    ///
    /// # Errors
    /// The text has the wrong format. The error describes the expected one.
    pub(super) fn parse(cloud: &CloudProvider, text: &str) -> Result<Self, &'static str> {
        let fields = Fields::of(text);
        match cloud {
            CloudProvider::Aws { .. } => aws(&fields)
                .ok_or("the output of `aws iam create-access-key`, or a credentials file with one profile or with the profile default"),
            CloudProvider::Google { .. } => google(&fields).ok_or("the key file of a service account, in JSON"),
            CloudProvider::Azure { .. } => {
                azure(&fields).ok_or("the output of `az ad sp create-for-rbac`, with appId, password and tenant")
            }
        }
    }
}

fn aws(fields: &Fields) -> Option<CloudCredentials> {
    Some(CloudCredentials::Aws {
        key_id: fields.word(&["awsaccesskeyid", "accesskeyid"])?.to_owned(),
        key: SecretText::new(fields.word(&["awssecretaccesskey", "secretaccesskey"])?),
        session_token: fields.word(&["awssessiontoken", "sessiontoken"]).map(SecretText::new),
    })
}

fn google(fields: &Fields) -> Option<CloudCredentials> {
    Some(CloudCredentials::Google(ServiceAccount {
        email: fields.word(&["clientemail"])?.to_owned(),
        key_id: fields.word(&["privatekeyid"]).map(str::to_owned),
        key_pem: SecretText::new(fields.get(&["privatekey"])?),
        token_url: fields.get(&["tokenuri"]).filter(|url| HttpsUrl::parse(url).is_some())?.to_owned(),
    }))
}

fn azure(fields: &Fields) -> Option<CloudCredentials> {
    // Restrict the characters of the tenant, because it becomes part of a URL path.
    let is_name = |tenant: &&str| {
        tenant
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.'))
    };
    Some(CloudCredentials::Azure {
        tenant: fields.get(&["tenant", "tenantid", "azuretenantid"]).filter(is_name)?.to_owned(),
        client_id: fields.word(&["appid", "clientid", "azureclientid"])?.to_owned(),
        client_secret: SecretText::new(fields.word(&["password", "clientsecret", "azureclientsecret"])?),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_of_aws_is_read_in_the_forms_that_its_tools_write() {
        let cloud = CloudProvider::Aws {
            region: String::new(),
            service: String::new(),
        };
        let key = CloudCredentials::Aws {
            key_id: "ID".into(),
            key: SecretText::new("a/b="),
            session_token: None,
        };
        for text in [
            r#"{"AccessKey": {"UserName": "egress", "AccessKeyId": "ID", "SecretAccessKey": "a/b="}}"#,
            "[other]\r\naws_access_key_id = X\r\n[default]\r\naws_access_key_id = ID\r\naws_secret_access_key = a/b=\r\n",
            "# a comment\n[egress]\naws_access_key_id=ID\naws_secret_access_key=a/b=\naws_session_token=",
            "export AWS_ACCESS_KEY_ID=\"ID\"\nexport AWS_SECRET_ACCESS_KEY='a/b='",
        ] {
            assert_eq!(CloudCredentials::parse(&cloud, text).as_ref(), Ok(&key), "{text}");
        }
        let profile = |name| format!("[{name}]\naws_access_key_id=ID\naws_secret_access_key=a\n");
        for text in [profile("a") + &profile("b"), "aws_access_key_id=ID".into(), "[]".into()] {
            assert!(CloudCredentials::parse(&cloud, &text).is_err(), "{text}");
        }
        assert!(!format!("{key:?}").contains("a/b="));
    }
}
