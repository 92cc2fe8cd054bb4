//! Decides whether a Helm release may get this program's version, and moves its images to that version. It does no I/O.
use serde_json::Value;
use ursa_ctl_client::error::{Error, Result};
use ursa_model::capabilities::UrsaRelease;

use crate::clusters::helm::{Release, VERSION, values};
use crate::clusters::waiting::require;

/// Fails if the step from a version to this program's goes back, or skips a version. `what` names the part that runs it.
pub(super) fn require_supported(what: &str, from: UrsaRelease) -> Result<()> {
    require(
        from <= UrsaRelease::CURRENT,
        format!("{what} runs {from}, and this ursactl is {VERSION}: use a newer ursactl, or see docs/operate/upgrade.md#downgrade"),
    )?;
    match UrsaRelease::all().find(|next| *next > from && *next < UrsaRelease::CURRENT) {
        Some(next) => Err(Error::failed(format!(
            "{what} runs {from}, and an upgrade must not skip a version: first upgrade it to {next}, as the manual of {next} says"
        ))),
        None => Ok(()),
    }
}

/// Returns the version of a release's chart. Fails unless this program can upgrade it.
pub(super) fn installed_version(release: &Release) -> Result<UrsaRelease> {
    let (what, version) = (release.title(), &release.version);
    let from = version
        .parse()
        .map_err(|_| Error::failed(format!("{what} has the unknown version {version:?}")))?;
    require_supported(&what, from)?;
    let patch = |version: &str| version.split(['.', '-', '+']).nth(2)?.parse::<u32>().ok();
    require(
        from < UrsaRelease::CURRENT || patch(version) <= patch(VERSION),
        format!("{what} runs {version}, and this ursactl is {VERSION}: use a newer ursactl"),
    )?;
    Ok(from)
}

/// Gives a release this program's version, also in tags that name its old version. It removes other tags and all digests, because they
/// would keep the old images, and returns their keys. The user must set these again.
pub(super) fn retarget(release: &mut Release) -> Result<Vec<String>> {
    let (old, mut pinned) = (std::mem::replace(&mut release.version, VERSION.to_owned()), Vec::new());
    if old == VERSION {
        return Ok(pinned);
    }
    for (key, image) in release.chart_values()?.images() {
        match retagged(&image.tag, &old) {
            Some(tag) => values::set(&mut release.values, &format!("{key}.tag"), tag),
            None => pinned.extend((!image.tag.is_empty()).then(|| format!("{key}.tag"))),
        }
        pinned.extend((!image.digest.is_empty()).then(|| format!("{key}.digest")));
    }
    pinned.iter().for_each(|key| values::set(&mut release.values, key, Value::Null));
    Ok(pinned)
}

/// Returns the successor of a tag that is the version `old`, perhaps with a `v` or a suffix, such as `v0.6.0-fips`.
fn retagged(tag: &str, old: &str) -> Option<String> {
    let (prefix, suffix) = tag.split_once(old)?;
    (["", "v"].contains(&prefix) && (suffix.is_empty() || suffix.starts_with('-'))).then(|| format!("{prefix}{VERSION}{suffix}"))
}

/// Fails unless the user has given new values to the keys that [`retarget`] has removed.
pub(super) fn require_repinned(release: &Release, pinned: &[String]) -> Result<()> {
    let missing = pinned.iter().filter(|key| values::get(&release.values, key).is_none());
    let flags = Vec::from_iter(missing.map(|key| format!("--set {}:{key}=NEW", release.place())));
    require(
        flags.is_empty(),
        format!(
            "{} pins its images, so it would keep the old ones: add {}. An empty value chooses the images of {VERSION}",
            release.title(),
            flags.join(" ")
        ),
    )
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::clusters::helm;
    use crate::clusters::kubectl::Cluster;

    fn zone(version: &str, mut values: Value) -> Release {
        values::set(&mut values, "controlPlane.zone", "east");
        Release {
            version: version.to_owned(),
            ..Release::planned(&Cluster { context: "one".into() }, helm::ZONE, "east", values)
        }
    }

    #[test]
    fn upgrade_takes_only_the_previous_version_and_earlier_patches() {
        let earlier = Vec::from_iter(UrsaRelease::all().rev().map(|version| format!("{version}.0")));
        for (version, refusal) in [
            (VERSION, ""),
            (&earlier[0], ""),
            (&earlier[1], ""),
            ("0.6.0", "must not skip"),
            (&format!("{}.99", UrsaRelease::CURRENT), "newer ursactl"),
            ("99.0.0", "newer ursactl"),
            ("", "unknown version"),
        ] {
            let error = installed_version(&zone(version, json!({}))).err().map(|error| error.to_string());
            assert!(
                error
                    .as_ref()
                    .map_or(refusal.is_empty(), |error| !refusal.is_empty() && error.contains(refusal)),
                "{version}: {error:?}"
            );
        }
    }

    #[test]
    fn images_follow_the_version_and_keep_their_registry() {
        let mut release = zone(
            "0.6.0",
            json!({"image": {"repository": "mirror/ursa", "tag": "v0.6.0-fips"}, "cni": {"enabled": true}}),
        );
        assert_eq!(retarget(&mut release).unwrap(), [""; 0]);
        let values = release.chart_values().unwrap();
        let images = Vec::from_iter(values.images().map(|(_, image)| image.reference(&release.version)));
        assert!(images[0] == format!("mirror/ursa:v{VERSION}-fips") && images[1].ends_with(&format!("ursa-proxy:{VERSION}")));
        assert!(values.cni.enabled);
        assert_eq!(["10.6.0", "0.6.01", "latest"].map(|tag| retagged(tag, "0.6.0")), [None, None, None]);
    }

    #[test]
    fn pinned_images_need_a_decision_only_for_a_new_version() {
        let pins = json!({"image": {"tag": "stable"}, "dataPlane": {"image": {"digest": "sha256:1"}}});
        assert_eq!(retarget(&mut zone(VERSION, pins.clone())).unwrap(), [""; 0]);
        let mut release = zone("0.6.0", pins);
        let pinned = retarget(&mut release).unwrap();
        let refusal = require_repinned(&release, &pinned).unwrap_err().to_string();
        assert!(
            refusal.contains("--set east:image.tag=NEW --set east:dataPlane.image.digest=NEW"),
            "{refusal}"
        );
        values::set(&mut release.values, "image.tag", "stable");
        assert!(require_repinned(&release, &pinned).is_err());
        values::set(&mut release.values, "dataPlane.image.digest", "");
        assert!(require_repinned(&release, &pinned).is_ok());
    }
}
