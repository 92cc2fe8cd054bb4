//! Runs a conversion, and reads its files again.
use serde_json::Value;
use ursa_migrate::{ConversionStatus, ManifestFile, MigrationOptions, MigrationResult};
use ursa_runtime::document::{all_from_yaml, from_yaml};

pub const MESH: &str = "type: Mesh\nname: default\nmtls: {enabledBackend: ca, backends: [{name: ca, type: builtin}]}";

pub fn machine(name: &str, tags: &str) -> String {
    format!(
        "type: Dataplane\nname: {name}\nnetworking: {{address: 192.0.2.1, inbound: [{{port: 8080, tags: {{kuma.io/protocol: http, kuma.io/service: {tags}}}}}]}}"
    )
}

pub fn object(kind: &str, name: &str, namespace: &str, spec: &str) -> String {
    format!("apiVersion: kuma.io/v1alpha1\nkind: {kind}\nmetadata: {{name: {name}, namespace: {namespace}}}\nspec: {{{spec}}}")
}

pub struct MigrationOutcome(pub MigrationResult);

impl MigrationOutcome {
    pub fn of(documents: &[&str]) -> Self {
        Self::of_files(&[("a.yaml", &documents.join("\n---\n"))], &MigrationOptions::default())
    }

    /// Converts with `--zone east`.
    pub fn in_east(documents: &[&str]) -> Self {
        let options = MigrationOptions {
            zone: Some("east".into()),
            ..MigrationOptions::default()
        };
        Self::of_files(&[("a.yaml", &documents.join("\n---\n"))], &options)
    }

    pub fn of_files(files: &[(&str, &str)], options: &MigrationOptions) -> Self {
        let files = Vec::from_iter(files.iter().map(|&(path, text)| ManifestFile {
            path: path.into(),
            text: text.into(),
        }));
        let migration = ursa_migrate::convert(&files, options);
        migration.files.iter().for_each(|file| println!("==> {}\n{}", file.path, file.text));
        Self(migration)
    }

    #[track_caller]
    pub fn file(&self, path: &str) -> &str {
        &self.0.files.iter().find(|file| file.path == path).expect(path).text
    }

    /// Checks a value of the document that `place` names as `FOLDER KIND NAME`.
    #[track_caller]
    pub fn has(&self, place: &str, pointer: &str, wanted: &str) {
        let words = Vec::from_iter(place.split(' '));
        let files = self.0.files.iter().filter(|file| file.path.starts_with(words[0]));
        let is_it = |one: &Value| {
            (one["type"] == words[1] && one["name"] == words[2]) || (one["kind"] == words[1] && one["metadata"]["name"] == words[2])
        };
        let found = files.flat_map(|file| all_from_yaml(&file.text).unwrap()).find(is_it).expect(place);
        assert_eq!(found.pointer(pointer).cloned().unwrap_or_default(), from_yaml(wanted).unwrap());
    }

    #[track_caller]
    pub fn reports(&self, verdict: ConversionStatus, text: &str) {
        let mut entries = self.0.report.entries.iter();
        assert!(
            entries.any(|entry| entry.verdict == verdict && entry.notes.concat().contains(text)),
            "{verdict:?}: {text}"
        );
    }

    /// Checks that nothing is left to do by hand.
    #[track_caller]
    pub fn whole(self) -> Self {
        assert!(self.0.report.entries.iter().all(|entry| entry.verdict < ConversionStatus::ByHand));
        self
    }
}
