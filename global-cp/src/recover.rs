//! `global-cp recover`: continues with one node after most nodes of a control plane are permanently lost. It compares the data folders of stopped
//! nodes, shows what may be lost, and after consent turns one of them into a single-node cluster.
//!
//! The command changes nothing without `--accept-data-loss`. It also refuses to run while a majority of the nodes could still be reached.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    sync::Arc,
    time::SystemTime,
};

use anyhow::{Context, Result, bail};
use futures::future::BoxFuture;
use ursa_model::Timestamp;
use ursa_runtime::config;
use ursa_store::{
    backup::recover::{self, DataFolderReport},
    disk::{FileSystem, RealDisk},
};

use crate::config::{Config, GlobalConfigOverrides};

/// Exit code if the command showed the possible data loss, but the user did not pass `--accept-data-loss`.
pub const NOT_ACCEPTED: i32 = 3;

/// Result of the command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecoverOutcome {
    Done,
    NotAccepted,
}

/// Flags of `global-cp recover`.
#[derive(clap::Args)]
pub struct RecoverArgs {
    /// Configuration file of this node, which will continue alone.
    #[arg(long, value_name = "FILE", env = "CONFIG_PATH")]
    config: Option<PathBuf>,
    #[command(flatten)]
    overrides: GlobalConfigOverrides,
    /// Data folder of another surviving node, or a copy of it, to find out which has the most data. May be given several times.
    #[arg(long, value_name = "DIR")]
    compare: Vec<PathBuf>,
    /// Accept the possible data loss that was shown, and recover.
    #[arg(long)]
    accept_data_loss: bool,
    /// Recover even if other members respond, or another folder has more data.
    #[arg(long)]
    force: bool,
}

/// Runs the command.
///
/// # Errors
/// Fails if a data folder is unreadable, in use or unsuitable. Nothing was changed in that case, and the message says what to do.
pub fn run(args: &RecoverArgs) -> BoxFuture<'_, Result<RecoverOutcome>> {
    Box::pin(async move {
        let config = config::load::<Config>(args.config.as_deref(), &args.overrides)?.validate()?;
        let store = config.node_settings().store_config()?;
        let disk: Arc<dyn FileSystem> = Arc::new(RealDisk);
        config.node_settings().require_own_folder()?;
        let mine = recover::survey(&store, &disk, None)
            .await
            .with_context(|| unreadable(&config.data_dir))?;
        let mut all = vec![mine.clone()];
        for dir in &args.compare {
            let survey = recover::survey(&store, &disk, Some(dir)).await;
            all.push(survey.with_context(|| {
                let keys = "if it was encrypted with a key of its own, name that in `encryption.previous_key_files`";
                format!("{}; {keys}", unreadable(dir))
            })?);
        }
        for survey in &all {
            print!("{}", shown(survey));
        }
        print!("{}", loss(&mine));
        let mut objections = Vec::new();
        match recover::best(&all) {
            None => objections.push(
                "The folders are of different histories: they hold different data. Decide which one is right, and leave the others out."
                    .to_owned(),
            ),
            Some(best) if best.dir != mine.dir => objections.push(format!(
                "The folder of node {} in {} has more than this one: recover from it, and less is lost.",
                best.node,
                best.dir.display()
            )),
            Some(_) if all.len() > 1 => println!("\nThis folder has the newest data of those compared."),
            Some(_) => {}
        }
        let answering = recover::answering(&store, &all).await?;
        match &answering {
        Some(answering) => objections.extend(quorum(&mine, answering)),
        None => objections.push(
            "Whether the other members run cannot be found out: the configuration names no `cluster`, with the certificate to ask them with. Give the one that this node ran with."
                .to_owned(),
        ),
    }
        if !objections.is_empty() && !args.force {
            bail!("{}\nNothing was changed. --force recovers anyway.", objections.join("\n"));
        }
        for objection in &objections {
            println!("\n{objection} (--force)");
        }
        if !args.accept_data_loss {
            println!(
                "\nNothing was changed. To go on with this node alone and accept the loss, copy {} away first (`cp -a`): what follows cannot be undone, but a copy can be recovered again. Then run the same command with --accept-data-loss.",
                config.data_dir.display()
            );
            return Ok(RecoverOutcome::NotAccepted);
        }
        let (history, origin) = recover::recover(&store, &disk, Timestamp::now()).await?;
        println!(
            "\nNode {} goes on alone, in history {history}, which follows history {} at revision {}; its revisions begin at {}.",
            mine.node, origin.history, origin.revision, origin.begins
        );
        println!(
            "Start it with `global-cp run`. The other nodes are refused with their old folders: empty them, set `cluster.first_start: wait`, and they join."
        );
        Ok(RecoverOutcome::Done)
    })
}

/// The message for a folder that cannot be read.
fn unreadable(dir: &Path) -> String {
    format!(
        "{} cannot be used, and nothing was changed. It may be the last copy: copy it before you remove anything in it, even if the advice below says otherwise",
        dir.display()
    )
}

/// Returns a message that explains why recovery is unsafe, if the responding nodes suggest that the cluster still has a majority.
fn quorum(survey: &DataFolderReport, answering: &BTreeSet<u64>) -> Option<String> {
    let (mine, voters) = (survey.node, &survey.voters);
    let strangers: Vec<u64> = answering
        .iter()
        .copied()
        .filter(|id| *id != mine && !survey.members.contains_key(id))
        .collect();
    if !strangers.is_empty() {
        return Some(format!(
            "Nodes {strangers:?} answer, which this folder does not know: the group has changed since, and may go on without this node. Ask one of them (`GET /cluster`)."
        ));
    }
    let others: BTreeSet<u64> = answering.intersection(voters).copied().filter(|id| *id != mine).collect();
    let votes = others.len() + usize::from(voters.contains(&mine));
    if others.is_empty() || votes < voters.len() / 2 + 1 {
        return None;
    }
    Some(format!(
        "Nodes {others:?} answer; with this one they are {votes} of {}, which is a majority: start this node instead of recovering it, and nothing is lost.",
        voters.len()
    ))
}

/// Returns when the Raft log was last written, based on the modification times of its files.
fn written(dir: &Path) -> Option<Timestamp> {
    let files = std::fs::read_dir(dir.join("log")).ok()?;
    let logs = files
        .flatten()
        .filter(|file| file.path().extension().is_some_and(|end| end == "log"));
    let newest = logs.filter_map(|file| file.metadata().ok()?.modified().ok()).max()?;
    let since = newest.duration_since(SystemTime::UNIX_EPOCH).ok()?;
    Some(Timestamp(u64::try_from(since.as_millis()).ok()?))
}

fn shown(survey: &DataFolderReport) -> String {
    let id = |id: Option<ursa_store::log::EntryId>| id.map_or_else(|| "none".to_owned(), |id| format!("{} of term {}", id.index, id.term));
    let members: Vec<String> = survey
        .members
        .iter()
        .map(|(id, address)| {
            let votes = if survey.voters.contains(id) { "" } else { ", without a vote" };
            format!("{id} ({address}{votes})")
        })
        .collect();
    let lacking = survey.lacking.as_ref().map_or_else(String::new, |lacking| {
        format!("  CUT SHORT: {lacking}; what is missing was confirmed, and is lost with this folder\n")
    });
    let written = written(&survey.dir).map_or_else(|| "unknown".to_owned(), |at| at.rfc3339());
    format!(
        "Node {} in {}: history {}, term {}\n  newest entry {}, known to be committed up to {}\n  committed: revision {} of {}, {} resources\n  \
         with all entries: revision {} of {}, {} resources\n  log last written {written}\n{lacking}  members {}\n",
        survey.node,
        survey.dir.display(),
        survey.history,
        survey.term,
        id(survey.last),
        id(survey.committed),
        survey.sure.revision,
        survey.sure.changed.rfc3339(),
        survey.sure.resources,
        survey.all.revision,
        survey.all.changed.rfc3339(),
        survey.all.resources,
        members.join(", ")
    )
}

/// Describes the data that may be lost if the cluster is recovered from this data folder.
fn loss(mine: &DataFolderReport) -> String {
    let doubtful = match mine.doubtful {
        0 => "Every entry here is known to be committed.".to_owned(),
        count => format!(
            "{count} changesets here, up to revision {}, are not known to be committed: they are treated as committed, although their senders may not have got a confirmation.",
            mine.all.revision
        ),
    };
    if mine.voters.len() == 1 && mine.voters.contains(&mine.node) && mine.lacking.is_none() {
        return "\nNothing that was acknowledged is lost, for no other node has a vote. Start this one as it is; recover it only if it does not start.\n"
            .to_owned();
    }
    format!(
        "\nWhat may be lost: everything that the other members acknowledged after revision {}, of {}. How much that is cannot be seen here.\n{doubtful}\n",
        mine.all.revision,
        mine.all.changed.rfc3339()
    )
}

#[cfg(test)]
mod tests {
    use ursa_state::HistoryId;
    use ursa_store::backup::recover::StateSummary;

    use super::*;

    /// Builds the `DataFolderReport` of a data folder, for a cluster with the given voters and a non-voting member with id 6.
    fn survey(mine: u64, voters: &[u64]) -> DataFolderReport {
        DataFolderReport {
            dir: PathBuf::new(),
            node: mine,
            history: HistoryId::default(),
            term: 1,
            last: None,
            committed: None,
            sure: StateSummary::default(),
            all: StateSummary::default(),
            doubtful: 0,
            lacking: None,
            members: voters.iter().chain(&[6]).map(|id| (*id, String::new())).collect(),
            voters: voters.iter().copied().collect(),
            origin: None,
        }
    }

    #[test]
    fn recovery_promises_no_loss_only_to_the_sole_voter() {
        let nothing = "Nothing that was acknowledged is lost";
        assert!(loss(&survey(1, &[1])).contains(nothing));
        for other in [survey(1, &[1, 2]), survey(6, &[1]), survey(1, &[])] {
            let told = loss(&other);
            assert!(told.contains("What may be lost") && !told.contains(nothing), "{told}");
        }
    }

    #[test]
    fn recovery_names_reachable_nodes_that_form_a_quorum() {
        let of = |mine, voters: &[u64], answering: &[u64]| quorum(&survey(mine, voters), &answering.iter().copied().collect());
        assert_eq!(of(1, &[1, 2, 3], &[]), None);
        assert!(of(1, &[1, 2, 3], &[3]).unwrap().contains("2 of 3"));
        assert_eq!(of(1, &[1, 2, 3, 4, 5], &[3]), None);
        assert!(of(1, &[1, 2, 3, 4, 5], &[3, 4]).is_some());
        // A non-voting member does not count towards a majority, even if it is the node that is being recovered.
        assert_eq!(of(9, &[1, 2, 3], &[3]), None);
        assert!(of(9, &[1, 2, 3], &[2, 3]).is_some());
        assert_eq!(of(1, &[1, 2, 3], &[6]), None);
        // If unknown nodes respond, the cluster may have continued with other voters.
        assert!(of(1, &[1, 2, 3], &[7, 8]).unwrap().contains("[7, 8]"));
        assert!(of(1, &[1, 2, 3], &[7]).is_some());
        assert_eq!(of(1, &[1], &[1]), None);
    }
}
