//! The requests with which the mirror writes objects to the API server.

use kube::{
    Api, Client, Error,
    api::{DeleteParams, DynamicObject, Patch, PatchParams, PostParams, Preconditions},
};
use ursa_model::{FieldViolations, Kind, Resource};

use super::last_valid::SecretWrite;
use crate::{
    MANAGER,
    objects::{self, Address, ClusterResource, Group, Installation, content},
    sides::{ObjectState, Write, Written},
};

/// Classifies the error of a failed write.
pub(super) fn failed(error: &Error) -> Written {
    match error {
        // These statuses reject only this object. 403 may mean an exceeded quota, and 404 a deleted namespace.
        Error::Api(status) if matches!(status.code, 400 | 403 | 404 | 413 | 422) => Written::Refused(status.message.clone()),
        Error::Api(status) => Written::Failed(Some(status.message.clone())),
        _ => Written::Failed(None),
    }
}

pub(super) fn api(client: &Client, group: Group, kind: Kind, at: &Address) -> Api<DynamicObject> {
    match &at.namespace {
        Some(namespace) => Api::namespaced_with(client.clone(), namespace, &group.resource(kind)),
        None => Api::all_with(client.clone(), &group.resource(kind)),
    }
}

/// Makes one object match the store.
pub(super) async fn send(client: &Client, place: &Installation, write: Write) -> Result<Written, Error> {
    let Write { key, held, resource } = write;
    let kind = key.kind();
    // The name of a Mesh's Kubernetes object depends on who owns the Mesh. If the name has changed, delete the old object now. The next
    // write creates the object with the new name.
    let has_moved =
        |resource: &Resource| kind == Kind::Mesh && held.as_ref().is_some_and(|held| held.address != objects::address(resource, place));
    let Some(resource) = resource.filter(|resource| !has_moved(resource)) else {
        let Some(held) = held else { return Ok(Written::Done(None)) };
        let expect = Preconditions {
            resource_version: Some(held.version.to_string()),
            uid: None,
        };
        let params = DeleteParams {
            preconditions: Some(expect),
            ..DeleteParams::default()
        };
        let (api, name) = (api(client, place.group, kind, &held.address), &held.address.name);
        return match api.delete(name, &params).await {
            Ok(_) => Ok(Written::Done(None)),
            Err(Error::Api(status)) if status.is_not_found() => Ok(Written::Done(None)),
            Err(Error::Api(status)) if status.is_conflict() => now(&api, name, kind, place).await,
            Err(error) => Err(error),
        };
    };
    let at = objects::address(&resource, place);
    let (api, name) = (api(client, place.group, kind, &at), &at.name);
    let answer = match &held {
        None => api.create(&PostParams::default(), &objects::object(&resource, place)).await,
        Some(held) => {
            let mut object = objects::object(&resource, place);
            if at.is_users {
                // A user wrote this object. Start from its current content, and overwrite only the fields that changed in the store.
                let Some(theirs) = api.get_opt(name).await? else {
                    return Ok(Written::Changed(None));
                };
                let read = objects::read(kind, &theirs, place);
                let is_same = matches!(&read, Ok(Some(seen)) if seen.put.spec == resource.spec);
                // The store has the last valid version of an invalid object. Writing it back would undo the user's edit.
                if let Some(why) = violations(&read).filter(|_| !is_same) {
                    return Ok(unusable(name, why));
                }
                let new = object.data.as_object().cloned().unwrap_or_default();
                object = theirs;
                if let Some(fields) = object.data.as_object_mut() {
                    fields.extend(new.into_iter().filter(|(field, _)| field != "spec" || !is_same));
                }
            }
            object.metadata.resource_version = Some(held.version.to_string());
            api.replace(name, &PostParams::default(), &object).await
        }
    };
    match answer {
        Ok(object) => Ok(Written::Done(Some(ObjectState {
            version: objects::version(&object),
            content: content(&resource.labels, &resource.spec.value(), resource.status_value().as_ref()),
            address: at,
        }))),
        Err(Error::Api(status)) if status.is_not_found() && held.is_some() => Ok(Written::Changed(None)),
        Err(Error::Api(status)) if status.is_conflict() || status.is_already_exists() => match now(&api, name, kind, place).await? {
            Written::Changed(Some(seen)) if seen.put.key != key => {
                Ok(Written::Refused(format!("there is another object {name}: rename one of them")))
            }
            written => Ok(written),
        },
        Err(error) => Err(error),
    }
}

/// Reads the current object after a conflict. An invalid object is left alone until somebody changes it.
async fn now(api: &Api<DynamicObject>, name: &str, kind: Kind, place: &Installation) -> Result<Written, Error> {
    let Some(object) = api.get_opt(name).await? else {
        return Ok(Written::Changed(None));
    };
    let read = objects::read(kind, &object, place);
    if let Some(why) = violations(&read) {
        return Ok(unusable(name, why));
    }
    Ok(match read {
        Ok(Some(seen)) => Written::Changed(Some(Box::new(seen))),
        _ => Written::Refused(format!("there is another object {name}: rename one of them")),
    })
}

/// Returns why an object is invalid or has defects.
fn violations(read: &Result<Option<ClusterResource>, FieldViolations>) -> Option<&FieldViolations> {
    match read {
        Ok(read) => read.as_ref().map(|read| &read.defects).filter(|defects| !defects.is_empty()),
        Err(found) => Some(found),
    }
}

fn unusable(name: &str, why: &FieldViolations) -> Written {
    Written::Refused(format!("object {name} exists, but cannot be used: {why}"))
}

/// Applies or deletes the Secret with the last valid version of an object.
pub(super) async fn save(client: Client, namespace: &str, write: &SecretWrite) -> Result<(), Error> {
    let api: Api<DynamicObject> = Api::namespaced_with(client, namespace, &Group::Usual.resource(Kind::Secret));
    let params = PatchParams::apply(MANAGER).force();
    match &write.secret {
        Some(secret) => api.patch(&write.name, &params, &Patch::Apply(secret)).await.map(drop),
        None => match api.delete(&write.name, &DeleteParams::default()).await {
            Err(Error::Api(status)) if status.is_not_found() => Ok(()),
            deleted => deleted.map(drop),
        },
    }
}
