//! The resource types of a control plane, and their lookup by name, plural or short name: `MeshTimeout`, `meshtimeouts`, `mt`.
use serde::{Deserialize, Serialize};
use serde_json::Value;
use ursa_api::kuma_2;
pub(crate) use ursa_client::part;
use ursa_ctl_client::client::BlockingClient;
use ursa_ctl_client::error::{Error, FailureExitCode, Result};

use crate::resource::{NAMESPACE, ZONE, label, meta};

/// Maximum number of resources with the same display name to list. Usually there is one per zone.
const SAME_NAME: usize = 20;
/// Maximum number of suggestions for a name that does not exist.
const NEAR: usize = 3;
/// Minimum similarity (0 to 1) for a type to be suggested.
const MIN_SIMILARITY: f64 = 0.75;

/// A type, as `GET /_resources` describes it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Kind {
    pub name: String,
    pub scope: String,
    pub path: String,
    pub read_only: bool,
    pub singular_display_name: String,
    pub plural_display_name: String,
    pub short_name: String,
    pub policy: Option<Value>,
}

/// One resource, or all of a type in a mesh.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Target {
    pub kind: Kind,
    /// The mesh. Empty if the type does not belong to a mesh.
    pub mesh: String,
    pub name: Option<String>,
}

pub(crate) struct Kinds(Vec<Kind>);

impl Target {
    /// Resolves `[ZONE/]NAME[.NAMESPACE]` to the stored name. At the global control plane, a resource from a zone has a longer name than the one
    /// its author gave it. `namespace` applies to a name without its own. A service's name may end in `:PORT`, which selects nothing.
    pub(crate) fn locate(mut self, client: &mut BlockingClient, namespace: Option<&str>) -> Result<Self> {
        let Some(given) = self.name.clone() else { return Ok(self) };
        let (zone, name) = given.split_once('/').unwrap_or(("", &given));
        let with_port = name.rsplit_once(':').filter(|_| self.kind.name.ends_with("Service"));
        let name = with_port.map_or(name, |(name, _)| name);
        let namespace = namespace.filter(|_| self.kind.is_in_mesh()).unwrap_or_default();
        let fits = |one: Value| ["", label(&one, ZONE)].contains(&zone) && ["", label(&one, NAMESPACE)].contains(&namespace);
        if client.find(&self.kind.item(&self.mesh, name))?.is_some_and(fits) {
            self.name = Some(name.to_owned());
            return Ok(self);
        }
        let list = self.kind.list(&self.mesh);
        let mut title = self.kind.title(&self.mesh, name);
        for (what, value) in [("namespace", namespace), ("zone", zone)] {
            title.extend((!value.is_empty()).then(|| format!(" in {what} {value}")));
        }
        let mut named = |name: &str, namespace: &str| {
            let mut path = format!("{list}?filter%5Blabels.kuma.io%2Fdisplay-name%5D={}", part(name));
            for (label, value) in [(NAMESPACE, namespace), (ZONE, zone)] {
                path.extend((!value.is_empty()).then(|| format!("&filter%5Blabels.{}%5D={}", part(label), part(value))));
            }
            client.list(&path, SAME_NAME).map_err(|error| error.about(&title))
        };
        let mut found = named(name, namespace)?;
        if let Some((short, namespace)) = name
            .rsplit_once('.')
            .filter(|(short, namespace)| found.is_empty() && ![short, namespace].contains(&&""))
        {
            found = named(short, namespace)?;
        }
        match found.as_slice() {
            [] => {
                // Suggest resources with similar names. Users often type a workload's name, such as `web`, instead of the proxy's name,
                // such as `web-1`.
                let near = client.list(&format!("{list}?name={}", part(name)), NEAR);
                let near: Vec<String> = near.iter().flatten().map(|one| meta(one).name.to_owned()).collect();
                let hint = match near.as_slice() {
                    [] => String::new(),
                    near => format!("; did you mean {}?", near.join(" or ")),
                };
                Err(Error::new(FailureExitCode::NotFound, format!("there is no {title}{hint}")))
            }
            [one] => {
                self.name = Some(meta(one).name.to_owned());
                Ok(self)
            }
            several => {
                let names = several.iter().map(|one| {
                    let (name, zone) = (meta(one).name, label(one, ZONE));
                    match label(one, NAMESPACE) {
                        "" => format!("{name} (zone {zone})"),
                        namespace => format!("{name} (zone {zone}, namespace {namespace})"),
                    }
                });
                let names: Vec<String> = names.collect();
                Err(Error::usage(format!(
                    "there are several of the name {name:?}: {}. Name one as [ZONE/]NAME[.NAMESPACE]",
                    names.join(", ")
                )))
            }
        }
    }
}

impl Kind {
    pub(crate) fn is_in_mesh(&self) -> bool {
        self.scope.eq_ignore_ascii_case("mesh")
    }

    /// Returns the path of the list in one mesh, or in all meshes if `mesh` is empty.
    pub(crate) fn list(&self, mesh: &str) -> String {
        match self.is_in_mesh() && !mesh.is_empty() {
            true => format!("/meshes/{}/{}", part(mesh), self.path),
            false => format!("/{}", self.path),
        }
    }

    pub(crate) fn item(&self, mesh: &str, name: &str) -> String {
        format!("{}/{}", self.list(mesh), part(name))
    }

    /// Whether the type holds secret data, which summaries and diffs must not show.
    pub(crate) fn is_secret(&self) -> bool {
        matches!(self.name.as_str(), "Secret" | "GlobalSecret")
    }

    /// Whether the type has an overview with its connection state.
    pub(crate) fn has_overview(&self) -> bool {
        matches!(self.name.as_str(), "Dataplane" | "Zone")
    }

    /// Formats a resource's type and name for messages.
    pub(crate) fn title(&self, mesh: &str, name: &str) -> String {
        match self.is_in_mesh() {
            true => format!("{} {mesh}/{name}", self.name),
            false => format!("{} {name}", self.name),
        }
    }

    fn words(&self) -> [String; 5] {
        [
            &self.name,
            &self.path,
            &self.short_name,
            &self.singular_display_name,
            &self.plural_display_name,
        ]
        .map(|word| plain(word))
    }
}

/// Normalizes a word for comparison: lower case, without separators.
fn plain(word: &str) -> String {
    word.chars()
        .filter(|c| !matches!(c, '-' | '_' | ' '))
        .flat_map(char::to_lowercase)
        .collect()
}

/// Fails if a word names a kind that only Kuma 2 has.
fn refuse_kuma_2(word: &str) -> Result<()> {
    let word = plain(word);
    match kuma_2::KINDS
        .iter()
        .find(|(path, name, _)| plain(path) == word || plain(name) == word)
    {
        Some((_, name, now)) => Err(Error::usage(format!(
            "{name} is a kind of Kuma 2 that was replaced by {now}; {}, and `ursactl types` lists all types of this version",
            ursa_model::read::MIGRATE_HINT
        ))),
        None => Ok(()),
    }
}

impl Kinds {
    pub(crate) fn read(client: &mut BlockingClient) -> Result<Self> {
        let mut answer = client.get("/_resources")?;
        let kinds = serde_json::from_value(answer["resources"].take());
        let kinds = kinds.map_err(|_| {
            Error::failed(format!(
                "{} does not say which types it has: is it a control plane?",
                client.address()
            ))
        })?;
        Ok(Self(kinds))
    }

    /// The names of the types that this version of `ursactl` knows, for use without a control plane.
    pub(crate) fn built_in() -> Self {
        let public = ursa_model::kind::ALL
            .iter()
            .map(|kind| kind.descriptor())
            .filter(|about| !about.internal);
        let kinds = public.map(|about| Kind {
            name: about.name.to_owned(),
            path: about.path.to_owned(),
            short_name: about.short.to_owned(),
            ..Kind::default()
        });
        Self(kinds.collect())
    }

    pub(crate) fn all(&self) -> &[Kind] {
        &self.0
    }

    /// Finds the type of a resource in a file. There, `Timeout` is the kind of Kuma 2, and not short for MeshTimeout.
    pub(crate) fn of_document(&self, word: &str) -> Result<&Kind> {
        let kind = self.find(word)?;
        if kind.name != word && kuma_2::KINDS.iter().any(|(_, name, _)| *name == word) {
            refuse_kuma_2(word)?;
        }
        Ok(kind)
    }

    /// Finds the type that a word on the command line refers to.
    pub(crate) fn find(&self, word: &str) -> Result<&Kind> {
        let wanted = plain(word);
        // Translate common aliases, such as `proxy` and `svc`, into type names.
        let wanted = match wanted.as_str() {
            "proxy" | "proxies" => "dataplane".to_owned(),
            "svc" => "service".to_owned(),
            "permission" | "permissions" => "trafficpermission".to_owned(),
            _ => wanted,
        };
        let called = |wanted: &str| {
            let is_called = |known: &String| known == wanted || known.strip_suffix('s') == Some(wanted);
            self.0
                .iter()
                .find(|kind| kind.words().iter().any(is_called))
                .filter(|_| !wanted.is_empty())
        };
        // The prefix `mesh` is optional: `services` means MeshServices, and `timeouts` means MeshTimeouts.
        let of_mesh = || called(&format!("mesh{wanted}")).filter(|_| !wanted.is_empty());
        if let Some(kind) = called(&wanted).or_else(of_mesh) {
            return Ok(kind);
        }
        refuse_kuma_2(word)?;
        if let Some(hint) = crate::hints::of_type(&wanted) {
            return Err(Error::usage(format!("there is no type {word:?}; {hint}")));
        }
        let likeness = |kind: &Kind| {
            kind.words()
                .iter()
                .map(|known| strsim::jaro_winkler(known, &wanted))
                .fold(0.0, f64::max)
        };
        let near = self.0.iter().max_by(|a, b| likeness(a).total_cmp(&likeness(b)));
        let hint = match near.filter(|near| likeness(near) >= MIN_SIMILARITY) {
            Some(near) => format!("did you mean {}?", near.path),
            None => "`ursactl types` lists all".to_owned(),
        };
        Err(Error::usage(format!("there is no type {word:?}; {hint}")))
    }

    /// Parses command line words of the forms `TYPE NAME…`, `TYPE,TYPE`, `TYPE/NAME…` and `TYPE/MESH/NAME…`.
    pub(crate) fn targets(&self, words: &[String], mesh: &str) -> Result<Vec<Target>> {
        let Some((first, names)) = words.split_first() else {
            return Err(Error::usage("the type is missing; `ursactl types` lists all"));
        };
        let target = |kind: &Kind, mesh: &str, name: Option<&str>| Target {
            kind: kind.clone(),
            mesh: if kind.is_in_mesh() { mesh.to_owned() } else { String::new() },
            name: name.map(str::to_owned),
        };
        if first.contains('/') {
            let parse = |word: &String| {
                let parts: Vec<&str> = word.split('/').collect();
                match parts.as_slice() {
                    [kind, name] if !name.is_empty() => Ok(target(self.find(kind)?, mesh, Some(name))),
                    [kind, _, _] if !self.find(kind)?.is_in_mesh() => Err(Error::usage(format!(
                        "{word:?} names a mesh, but this type belongs to none: write TYPE/NAME"
                    ))),
                    [kind, mesh, name] if !mesh.is_empty() && !name.is_empty() => Ok(target(self.find(kind)?, mesh, Some(name))),
                    _ => Err(Error::usage(format!("{word:?} is not TYPE/NAME, as all the others must be too"))),
                }
            };
            return words.iter().map(parse).collect();
        }
        let kinds = first.split(',').filter(|word| !word.is_empty()).map(|word| self.find(word));
        let kinds = kinds.collect::<Result<Vec<_>>>()?;
        match kinds.as_slice() {
            [] => Err(Error::usage("the type is missing; `ursactl types` lists all")),
            [kind] if !names.is_empty() => Ok(names.iter().map(|name| target(kind, mesh, Some(name))).collect()),
            _ if !names.is_empty() => Err(Error::usage("names can only follow a single type; write TYPE/NAME for several")),
            kinds => Ok(kinds.iter().map(|kind| target(kind, mesh, None)).collect()),
        }
    }

    /// Like [`Kinds::targets`], but requires exactly one named resource.
    pub(crate) fn one(&self, words: &[String], mesh: &str) -> Result<(Target, String)> {
        let mut all = self.targets(words, mesh)?;
        match (all.pop(), all.is_empty()) {
            (
                Some(Target {
                    name: Some(name),
                    kind,
                    mesh,
                }),
                true,
            ) => Ok((
                Target {
                    kind,
                    mesh,
                    name: Some(name.clone()),
                },
                name,
            )),
            _ => Err(Error::usage("name one resource: TYPE NAME, or TYPE/NAME")),
        }
    }
}

#[cfg(test)]
pub(crate) mod testing {
    use super::*;

    /// A few types as a control plane describes them.
    pub(crate) fn kinds() -> Kinds {
        let kind = |name: &str, scope: &str, path: &str, short: &str, display: &str| Kind {
            name: name.to_owned(),
            scope: scope.to_owned(),
            path: path.to_owned(),
            short_name: short.to_owned(),
            singular_display_name: display.to_owned(),
            plural_display_name: format!("{display}s"),
            ..Kind::default()
        };
        Kinds(vec![
            kind("Mesh", "Global", "meshes", "m", "Mesh"),
            kind("Dataplane", "Mesh", "dataplanes", "dp", "Data Plane Proxy"),
            kind("MeshTimeout", "Mesh", "meshtimeouts", "mt", "Mesh Timeout"),
            kind("MeshService", "Mesh", "meshservices", "msvc", "Mesh Service"),
            kind("Secret", "Mesh", "secrets", "", "Secret"),
            kind("Zone", "Global", "zones", "z", "Zone"),
        ])
    }
}

#[cfg(test)]
mod tests {
    use super::testing::kinds;
    use super::*;

    fn targets(words: &[&str]) -> Result<Vec<String>> {
        let words: Vec<String> = words.iter().map(|word| (*word).to_owned()).collect();
        let all = kinds().targets(&words, "here")?;
        Ok(all.iter().map(|t| t.kind.item(&t.mesh, t.name.as_deref().unwrap_or("*"))).collect())
    }

    #[test]
    fn resource_type_is_found_by_name_plural_or_short_name() {
        for word in ["MeshTimeout", "meshtimeouts", "mt", "MESH-TIMEOUT", "mesh_timeouts"] {
            assert_eq!(kinds().find(word).unwrap().name, "MeshTimeout", "{word}");
        }
        for (word, name) in [
            ("mesh", "Mesh"),
            ("meshes", "Mesh"),
            ("proxies", "Dataplane"),
            ("dp", "Dataplane"),
            ("zone", "Zone"),
            ("timeouts", "MeshTimeout"),
            ("services", "MeshService"),
            ("svc", "MeshService"),
        ] {
            assert_eq!(kinds().find(word).unwrap().name, name, "{word}");
        }
        let error = kinds().find("meshtimout").unwrap_err().to_string();
        assert!(error.contains("did you mean meshtimeouts?"), "{error}");
        assert!(kinds().find("").is_err() && kinds().find("xyz").unwrap_err().to_string().contains("ursactl types"));
    }

    #[test]
    fn resources_can_be_named_in_several_ways() {
        assert_eq!(
            targets(&["mt", "a", "b"]).unwrap(),
            ["/meshes/here/meshtimeouts/a", "/meshes/here/meshtimeouts/b"]
        );
        assert_eq!(
            targets(&["mt/a", "zone/b", "mt/m/c"]).unwrap(),
            ["/meshes/here/meshtimeouts/a", "/zones/b", "/meshes/m/meshtimeouts/c"]
        );
        assert_eq!(targets(&["mt,zones"]).unwrap(), ["/meshes/here/meshtimeouts/%2A", "/zones/%2A"]);
        for wrong in [
            &[][..],
            &[","],
            &["mt,zone", "a"],
            &["mt/a", "b"],
            &["mt/"],
            &["mt/a/b/c"],
            &["nothing"],
        ] {
            assert!(targets(wrong).is_err(), "{wrong:?}");
        }
    }
}
