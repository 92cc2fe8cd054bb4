//! `ursactl migrate export`: prints all resources of Kuma. `kumactl export` reads only the first 100 of each kind in a mesh, and a lost
//! permission can let callers in. Source: Kuma 2.14, `List` in `pkg/plugins/resources/remote/store.go`.
use clap::Args;
use ursa_ctl_client::client::BlockingClient;
use ursa_ctl_client::error::Result;

use super::planes::require_kuma;
use crate::access::MeshArgs;
use crate::clusters::{kubectl::Cluster, login};
use crate::kinds::{Kind, Kinds};
use crate::resource::{display_name, meta, yaml};
use crate::terminal::print_data;

#[derive(Args, Clone, Debug)]
pub struct MoveExportArgs {
    /// Reach Kuma through this context of kubectl, with the administrator's token in its cluster
    #[arg(long, value_name = "CONTEXT", conflicts_with_all = ["context", "address", "ca_file", "token_file"])]
    cluster: Option<String>,
    #[command(flatten)]
    pub place: MeshArgs,
}

impl MoveExportArgs {
    pub fn run(&self) -> Result<()> {
        let mut kuma = require_kuma(match &self.cluster {
            Some(context) => BlockingClient::new(&login::context_of_kuma(&Cluster::named(context)?)?)?,
            None => self.place.access.open()?,
        })?;
        let kinds = Kinds::read(&mut kuma)?;
        let meshes = match &self.place.mesh {
            Some(mesh) => vec![kuma.get(&kinds.find("Mesh")?.item("", mesh))?],
            None => kuma.list("/meshes", usize::MAX)?,
        };
        let mut all = meshes.clone();
        let is_needed = |kind: &&Kind| !kind.name.ends_with("Insight") && !["Mesh", "GlobalSecret"].contains(&kind.name.as_str());
        for kind in kinds.all().iter().filter(is_needed) {
            let mut paths = Vec::from_iter(meshes.iter().map(|mesh| kind.list(meta(mesh).name)));
            paths.dedup();
            for path in paths {
                all.extend(kuma.list(&path, usize::MAX).map_err(|error| error.about(&kind.name))?);
            }
        }
        // Proxies get new tokens, so the keys of the old ones stay at Kuma.
        all.retain(|one| meta(one).kind != "Secret" || !display_name(one).starts_with("dataplane-token-"));
        let documents = all.iter().map(yaml).collect::<Result<Vec<_>>>()?;
        print_data(&format!("# Complete export\n---\n{}", documents.join("---\n")))
    }
}
