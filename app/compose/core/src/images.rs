//! Images of the services: what is built, and what is pulled.

use std::collections::BTreeMap;
use std::path::PathBuf;

use api_typed::app::follow::FollowedTag;
use compose_model::Service;
use formats::units::parse_compose_duration;
use oci::ImageName;
use oci::name::{DEFAULT_TAG, HOST};

use crate::context::{Context, Key, seconds};
use crate::extension::{self, EXTENSION};
use crate::inputs::Image;
use crate::names::object_name;
use crate::outputs::{Build, BuildSecret, PullPolicy};

/// Returns the image of each service.
pub(crate) fn resolve<'a>(cx: &mut Context<'a>) -> BTreeMap<&'a str, Image> {
    let project = cx.project;
    for service in project.services.values() {
        add_build(cx, service, 0);
    }

    let mut images = BTreeMap::new();
    for service in project.services.values() {
        let key = Key::of(service);
        let policy = pull_policy(cx, service);
        let image = match (&service.build, &service.image) {
            (Some(_), _) => built(cx, service),
            (None, Some(reference)) => named(cx, reference, policy),
            (None, None) => {
                if !key.at("provider").is_set() {
                    cx.refuse(&key, "has no image; add image or build");
                }
                Image::default()
            }
        };
        images.insert(service.name.as_str(), image);
    }
    images
}

/// Returns `AppSpec::follow`. A tag has one digest in an App, so the services that use it must
/// agree.
pub(crate) fn followed_tags(cx: &mut Context<'_>) -> BTreeMap<String, FollowedTag> {
    let project = cx.project;
    let mut tags = BTreeMap::<&str, (&str, Option<FollowedTag>)>::new();
    for service in project.services.values() {
        let key = Key::of(service).at(EXTENSION).at("follow");
        let interval_seconds = match pull_policy(cx, service) {
            PullPolicy::After(period) => Some(seconds(period).unsigned_abs()),
            _ => None,
        };
        let tag = extension::follow(cx, &key).map(|deploy| FollowedTag {
            deploy,
            interval_seconds,
        });

        let is_tag =
            |image: &&str| cx.requirements.images.contains_key(*image) && !image.contains('@');
        let Some(reference) = service.image.as_deref().filter(is_tag) else {
            if tag.is_some() {
                cx.refuse(
                    &key,
                    "needs an image with a tag, and no digest or build; remove the key",
                );
            }
            continue;
        };

        let earlier = tags.insert(reference, (service.name.as_str(), tag));
        if let Some((other, other_tag)) = earlier
            && other_tag != tag
        {
            let advice = "give both the same follow and pull_refresh_after";
            cx.refuse(
                &key,
                format!("{other} has the image {reference} too; {advice}"),
            );
        }
        if tag.is_some() && cx.options.plain {
            cx.warn(&key, "only orlop deploy obeys this");
        }
    }

    tags.into_iter()
        .filter_map(|(reference, (_, tag))| Some((reference.to_owned(), tag?)))
        .collect()
}

/// Returns the image with a reference of the project. As in Docker, that can be the `image` of a
/// service with `build`.
pub(crate) fn named(cx: &mut Context<'_>, reference: &str, policy: PullPolicy) -> Image {
    let without_tag = |name: &str| name.strip_suffix(":latest").unwrap_or(name).to_owned();
    let mut builders = cx
        .project
        .services
        .values()
        .filter(|service| service.build.is_some());
    if let Some(builder) = builders
        .find(|service| service.image.as_deref().map(without_tag) == Some(without_tag(reference)))
    {
        return built(cx, builder);
    }

    let greatest = cx
        .requirements
        .images
        .entry(reference.to_owned())
        .or_insert(policy);
    *greatest = policy.max(*greatest);
    pinned(cx, reference).unwrap_or_else(|| Image {
        reference: reference.to_owned(),
        config: None,
    })
}

/// Returns the full name of a repository in the App's namespace.
pub(crate) fn in_cluster(cx: &Context<'_>, repository: &str) -> String {
    format!("{HOST}/{}/{repository}:{DEFAULT_TAG}", cx.options.namespace)
}

fn built(cx: &mut Context<'_>, service: &Service) -> Image {
    let tag = in_cluster(cx, &object_name(&service.name));
    if let Some(image) = pinned(cx, &tag) {
        return image;
    }
    if !cx.options.plain {
        return Image {
            reference: tag,
            config: None,
        };
    }
    let reference = service.image.clone().unwrap_or(tag);
    cx.warn(
        &Key::of(service).at("build"),
        format!("is not run; build and push the image {reference}"),
    );
    Image {
        reference,
        config: None,
    }
}

fn pinned(cx: &mut Context<'_>, reference: &str) -> Option<Image> {
    let image = cx.inputs.images.get(reference)?;
    cx.pinned
        .insert(reference.to_owned(), image.reference.clone());
    Some(image.clone())
}

fn pull_policy(cx: &mut Context<'_>, service: &Service) -> PullPolicy {
    let policy = service.pull_policy.as_deref().unwrap_or("missing");
    let (name, period) = match (policy, service.pull_refresh_after.as_deref()) {
        ("always", _) => return PullPolicy::Always,
        ("never", _) => return PullPolicy::Never,
        ("daily", _) => ("pull_policy", "1d"),
        ("weekly", _) => ("pull_policy", "1w"),
        _ if policy.starts_with("every_") => ("pull_policy", policy.trim_start_matches("every_")),
        (_, Some(period)) => ("pull_refresh_after", period),
        ("refresh", None) => return PullPolicy::Always,
        _ => return PullPolicy::Missing,
    };

    let Some(duration) = parse_compose_duration(period) else {
        let message = format!("{period:?} is not a period; write it like 12h or 1w3d");
        cx.refuse(&Key::of(service).at(name), message);
        return PullPolicy::Missing;
    };
    PullPolicy::After(duration)
}

/// Adds the build of a service, after the builds whose images it uses.
fn add_build(cx: &mut Context<'_>, service: &Service, depth: usize) {
    let Some(build) = &service.build else { return };
    let key = Key::of(service).at("build");
    if cx
        .requirements
        .builds
        .iter()
        .any(|added| added.services.contains(&service.name))
    {
        return;
    }
    if depth > cx.project.services.len() {
        let message = "builds use each other's images; remove one of the contexts";
        cx.refuse(&key.at("additional_contexts"), message);
        return;
    }

    match build.network.as_deref() {
        None | Some("default") => {}
        Some("none") => cx.warn(
            &key.at("network"),
            "is ignored: write RUN --network=none in the Dockerfile",
        ),
        Some("host") => cx.warn(
            &key.at("network"),
            "is ignored: builds run in the network of a pod",
        ),
        Some(_) => cx.refuse(
            &key.at("network"),
            "builds run in the network of a pod; remove the key",
        ),
    }
    if !build.no_cache_filter.is_empty() {
        cx.warn(&key.at("no_cache_filter"), "applies to all stages");
    }

    let context = PathBuf::from(&build.context);
    let directories = build
        .additional_contexts
        .iter()
        .filter(|(_, context)| is_directory(context));
    let mut wanted = Build {
        services: Vec::new(),
        tags: Vec::new(),
        dockerfile: context.join(build.dockerfile.as_deref().unwrap_or("Dockerfile")),
        context,
        dockerfile_inline: build.dockerfile_inline.clone(),
        args: build.args.clone(),
        target: build.target.clone(),
        host_users: build.privileged,
        labels: build.labels.clone(),
        secrets_allowed_in_image: extension::of_build(cx, &key),
        secrets: build_secrets(cx, build, &key),
        named_contexts: named_contexts(cx, build, &key, depth),
        directories: directories
            .map(|(name, context)| (name.clone(), context.into()))
            .collect(),
        platform: service
            .platform
            .clone()
            .or_else(|| build_platform(cx, build, &key)),
        no_cache: build.no_cache || !build.no_cache_filter.is_empty(),
        pull: build.pull,
    };

    let tags = tags(cx, service, build, &key);
    let builds = &mut cx.requirements.builds;
    let is_equal = |other: &Build| {
        Build {
            services: Vec::new(),
            tags: Vec::new(),
            ..other.clone()
        } == wanted
    };
    if let Some(shared) = builds.iter_mut().find(|other| is_equal(other)) {
        shared.services.push(service.name.clone());
        let new: Vec<String> = tags
            .into_iter()
            .filter(|tag| !shared.tags.contains(tag))
            .collect();
        shared.tags.extend(new);
    } else {
        wanted.services = vec![service.name.clone()];
        wanted.tags = tags;
        builds.push(wanted);
    }
}

/// Each service has a repository of its own, so that its objects do not depend on the names of
/// other services.
fn tags(
    cx: &mut Context<'_>,
    service: &Service,
    build: &compose_model::Build,
    key: &Key<'_>,
) -> Vec<String> {
    let mut tags = vec![in_cluster(cx, &object_name(&service.name))];
    for (index, tag) in build.tags.iter().enumerate() {
        let namespace = &cx.options.namespace;
        match ImageName::parse_short(tag, namespace) {
            Ok(name) if name.namespace == *namespace => tags.push(name.to_string()),
            _ => cx.warn(
                &key.at("tags").at(index),
                "is ignored: images are stored in the App's namespace",
            ),
        }
    }
    tags
}

fn build_platform(
    cx: &mut Context<'_>,
    build: &compose_model::Build,
    key: &Key<'_>,
) -> Option<String> {
    if let [platform] = build.platforms.as_slice() {
        return Some(platform.clone());
    }
    if !build.platforms.is_empty() {
        let message = "only the platform of most nodes is built; choose another with platform";
        cx.warn(&key.at("platforms"), message);
    }
    None
}

fn build_secrets(
    cx: &mut Context<'_>,
    build: &compose_model::Build,
    key: &Key<'_>,
) -> BTreeMap<String, BuildSecret> {
    let mut secrets = BTreeMap::new();
    for (index, reference) in build.secrets.iter().enumerate() {
        let secret = cx.project.secrets.get(&reference.source);
        let file = secret
            .and_then(|secret| secret.file.clone())
            .map(BuildSecret::File);
        match file.or_else(|| secret?.environment.clone().map(BuildSecret::Variable)) {
            Some(origin) => {
                let id = reference.target.as_ref().unwrap_or(&reference.source);
                secrets.insert(id.clone(), origin);
            }
            None => cx.refuse(
                &key.at("secrets").at(index),
                "cannot be external; give it file or environment",
            ),
        }
    }
    secrets
}

/// Returns whether an additional context is a directory or a Git repository, and not an image.
fn is_directory(context: &str) -> bool {
    !context.starts_with("docker-image://") && !context.starts_with("service:")
}

fn named_contexts(
    cx: &mut Context<'_>,
    build: &compose_model::Build,
    key: &Key<'_>,
    depth: usize,
) -> BTreeMap<String, String> {
    let mut contexts = BTreeMap::new();
    for (name, context) in &build.additional_contexts {
        let builder = context
            .strip_prefix("service:")
            .and_then(|name| cx.project.services.get(name));
        if let Some(image) = context.strip_prefix("docker-image://") {
            contexts.insert(name.clone(), image.to_owned());
        } else if let Some(builder) = builder.filter(|builder| builder.build.is_some()) {
            // A cycle is refused, and following each path into it would take exponential time.
            if cx.refusals.is_empty() {
                add_build(cx, builder, depth + 1);
            }
            contexts.insert(name.clone(), in_cluster(cx, &object_name(&builder.name)));
        } else if !is_directory(context) {
            cx.refuse(
                &key.at("additional_contexts").at(name),
                "must name an active service with build",
            );
        }
    }
    contexts
}
