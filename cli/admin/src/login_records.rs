//! Reads and deletes the records of logins.

use admin_types::logins::{
    CREATOR_KEY, Login, NAMESPACE, PREVIEWS, SECRET_TYPE, USER_KEY, id, object_name,
};
use api_typed::object::ObjectKey;
use client::core::object::{ObjectRef, RestMapping};
use client::params::DeleteOptions;
use client::{Client, unless_missing};
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::api::rbac::v1::RoleBinding;
use kubectl::error::Result;
use kubectl::report;

use crate::secrets;

/// Record of a login that is not revoked.
pub struct Record {
    /// Identity of the login.
    pub login: Login,
    /// User who has created it.
    pub creator: String,
    /// Time of its creation, in RFC 3339 format.
    pub created: String,
}

/// Returns all logins that are not revoked.
pub async fn list(client: &Client) -> Result<Vec<Record>> {
    Ok(secrets::of_type(client, SECRET_TYPE)
        .await?
        .iter()
        .filter_map(Record::of)
        .collect())
}

/// Revokes a login, unless it is revoked already, and deletes the RoleBinding of a CI job.
pub async fn revoke(client: &Client, login: &Login) -> Result<()> {
    let name = object_name(&login.uid);
    let options = DeleteOptions::default();
    unless_missing(
        client
            .delete::<Secret>(Some(NAMESPACE), &name, &options)
            .await,
    )?;

    let Some(binding) = binding_of(login) else {
        return Ok(());
    };
    unless_missing(client.delete_object(&binding, &options).await)?;
    Ok(())
}

/// Revokes the other logins of the same user whose RoleBinding was deleted, for instance with their namespace. The
/// RoleBinding of `new` would give them access again.
pub async fn revoke_unbound(client: &Client, new: &Login) -> Result<()> {
    for Record { login, .. } in list(client).await? {
        let is_other = login.user == new.user && login.uid != new.uid;
        if !is_other {
            continue;
        }
        let Some(binding) = binding_of(&login) else {
            continue;
        };

        if unless_missing(client.get_object(&binding).await)?.is_none() {
            revoke(client, &login).await?;
            let name = login.name();
            report!(
                "login {} ({name}) revoked, because its RoleBinding was deleted",
                id(&login.uid)
            );
        }
    }
    Ok(())
}

/// Returns the RoleBinding of a CI job; `None` for a person, and for a login for previews.
fn binding_of(login: &Login) -> Option<ObjectRef> {
    let key = ObjectKey::new(
        login
            .namespace()
            .filter(|namespace| !namespace.ends_with(PREVIEWS))?,
        object_name(&login.uid),
    );
    Some(ObjectRef {
        resource: RestMapping::of::<RoleBinding>(),
        key,
    })
}

// === impl Record ===

impl Record {
    /// Returns `None` for a Secret that makes no login valid: one that is being deleted, or a copy of a record.
    fn of(secret: &Secret) -> Option<Record> {
        let metadata = &secret.metadata;
        let uid = metadata.uid.clone()?;
        if metadata.deletion_timestamp.is_some() || metadata.name != Some(object_name(&uid)) {
            return None;
        }

        Some(Record {
            login: Login {
                user: secrets::text(secret, USER_KEY)?,
                uid,
            },
            creator: secrets::text(secret, CREATOR_KEY)?,
            created: metadata.creation_timestamp.as_ref()?.0.to_string(),
        })
    }
}
