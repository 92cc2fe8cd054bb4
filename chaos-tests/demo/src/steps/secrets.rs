//! Checks that no secret is stored in plain text. It writes a Secret and tokens, and after the other steps searches the folders and logs of the
//! control planes for them.
use anyhow::Context as _;
use serde_json::{Value, json};
use ursa_harness::mesh::DemoMesh;
use ursa_harness::mesh::topology::{DemoGlobalNode, DemoZone};

/// Number of characters of a secret to search for. They come from its middle, because keys share a prefix.
const SEARCHED: usize = 40;

/// The secrets to search for, as pairs of description and text.
#[derive(Debug)]
pub struct SecretsToScan(Vec<(String, String)>);

impl SecretsToScan {
    /// Writes a Secret (which the zones receive) and a GlobalSecret, and requests a token. Also collects the token signing keys, which are
    /// GlobalSecrets.
    ///
    /// # Errors
    /// If a write or the token request is refused.
    pub async fn write(demo: &DemoMesh) -> anyhow::Result<Self> {
        let global = demo.global()?;
        let mut written = Self(Vec::new());
        for (path, mut resource) in [
            (
                "/meshes/default/secrets/search",
                json!({"type": "Secret", "mesh": "default", "name": "search"}),
            ),
            ("/global-secrets/search", json!({"type": "GlobalSecret", "name": "search"})),
        ] {
            // Hexadecimal digits are valid base64, so the data needs no encoding.
            let data = format!("{}{}", uuid::Uuid::new_v4().simple(), uuid::Uuid::new_v4().simple());
            resource["data"] = json!(data);
            global.put(&format!("{path}?wait=30s"), &resource).await?.success()?;
            written.add(text(&resource["type"]), &data);
        }
        let user = json!({"name": "search", "groups": [], "validFor": "1h"});
        let token = global.post("/tokens/user", &user).await?.success()?.text();
        written.add("a user's token", token.trim());
        let all = global.get_json("/global-secrets").await?;
        for key in all["items"].as_array().into_iter().flatten() {
            if text(&key["name"]).contains("signing-key") {
                written.add(text(&key["name"]), text(&key["data"]));
            }
        }
        anyhow::ensure!(written.0.len() > 3, "there is no signing key among the GlobalSecrets");
        Ok(written)
    }

    fn add(&mut self, what: &str, secret: &str) {
        let begin = secret.len().saturating_sub(SEARCHED) / 2;
        let part = secret.chars().skip(begin).take(SEARCHED).collect();
        self.0.push((what.to_owned(), part));
    }

    /// Searches the folders and logs of all control planes.
    ///
    /// # Errors
    /// If there is no `grep`.
    pub async fn search(&self, demo: &mut DemoMesh) -> anyhow::Result<()> {
        demo.report.step("Secrets on the disks of the control planes");
        let (globals, zones) = (&demo.topology.globals, &demo.topology.zones);
        let names: Vec<String> = globals
            .iter()
            .map(DemoGlobalNode::name)
            .chain(zones.iter().map(DemoZone::control_plane))
            .collect();
        let places = names.iter().flat_map(|name| [demo.places.data.join(name), demo.fleet.log(name)]);
        let places: Vec<_> = places.collect();
        let holding = async |text: &str| -> anyhow::Result<String> {
            let mut grep = tokio::process::Command::new("grep");
            grep.args([
                "--recursive",
                "--files-with-matches",
                "--fixed-strings",
                "--no-messages",
                "--regexp",
                text,
            ]);
            let output = grep.args(&places).output().await.context("cannot run grep")?;
            Ok(String::from_utf8_lossy(&output.stdout).trim().replace('\n', ", "))
        };
        // Test the search itself: the admin token is in a plain-text file, so it must be found.
        let first = names.first().context("no control plane")?;
        let known = std::fs::read_to_string(demo.places.admin_token_file(first))?;
        let mut found = Vec::new();
        if holding(known.trim()).await?.is_empty() {
            found.push("the search does not even find the first administrator's token".to_owned());
        }
        for (what, text) in &self.0 {
            let files = holding(text).await?;
            if !files.is_empty() {
                found.push(format!("{what} is in {files}"));
            }
        }
        let detail = if found.is_empty() {
            format!("{} searched for", self.0.len())
        } else {
            found.join("; ")
        };
        demo.report
            .check("no Secret, token or signing key is stored in plain text", found.is_empty(), detail);
        Ok(())
    }
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
