//! The state that the conversions of one mesh share.
use std::collections::BTreeMap;

use serde_json::Value;
use ursa_model::Kind;

use crate::{
    mesh::KumaMeshInput,
    model::{ConversionOutput, ConversionStatus, KumaResource},
    order::RankedPolicy,
    services::Services,
};

pub(crate) struct Conversion<'a> {
    pub mesh: &'a KumaMeshInput,
    pub services: Services<'a>,
    /// The converted policies. They get their final names when all are known.
    pub policies: Vec<RankedPolicy>,
    pub out: ConversionOutput,
    /// The schema of each kind that was converted. Deriving one takes milliseconds.
    pub schemas: BTreeMap<Kind, Value>,
    by_kind: BTreeMap<&'a str, Vec<&'a KumaResource>>,
}

impl<'a> Conversion<'a> {
    pub(crate) fn new(mesh: &'a KumaMeshInput, services: Services<'a>) -> Self {
        let mut by_kind: BTreeMap<&str, Vec<&KumaResource>> = BTreeMap::new();
        for old in &mesh.resources {
            by_kind.entry(&old.kind).or_default().push(old);
        }
        Self {
            mesh,
            services,
            policies: Vec::new(),
            out: ConversionOutput::default(),
            schemas: BTreeMap::new(),
            by_kind,
        }
    }

    /// Returns the mesh's resources of one kind.
    pub(crate) fn all(&self, kind: &str) -> &[&'a KumaResource] {
        self.by_kind.get(kind).map(Vec::as_slice).unwrap_or_default()
    }

    pub(crate) fn find(&self, kind: &str, name: &str) -> Option<&'a KumaResource> {
        self.all(kind).iter().copied().find(|old| old.name == name)
    }

    pub(crate) fn same(&mut self, old: &KumaResource, text: impl Into<String>) {
        self.out.note(old.id, ConversionStatus::Same, text);
    }

    pub(crate) fn changed(&mut self, old: &KumaResource, text: impl Into<String>) {
        self.out.note(old.id, ConversionStatus::Changed, text);
    }

    /// Reports a field that is left out because Kuma does not read it either.
    /// Source: Kuma 2.14, `FromJSON` in `pkg/util/proto`, and `pkg/core/resources/model/rest/unmarshaller.go`.
    pub(crate) fn ignored(&mut self, old: &KumaResource, path: &str) {
        self.changed(
            old,
            format!("`{path}` is left out: Kuma 2.14 has no such field, so it had no effect."),
        );
    }

    pub(crate) fn by_hand(&mut self, old: &KumaResource, text: impl Into<String>) {
        self.out.note(old.id, ConversionStatus::ByHand, text);
    }
}
