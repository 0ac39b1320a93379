//! `compose cp`: copies files to and from the containers of a service, with the rules of
//! `docker cp`.

use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use clap::Args;
use cri::ExecOptions;
use kubectl::client_config::GlobalArgs;
use kubectl::cp::{Container, archive, split_path};
use kubectl::error::{Error, Result, message};
use kubectl::help::examples;

use super::deployed::{Deployed, container_of};
use super::exec::replicas;
use crate::project::ProjectArgs;

/// Copy files and directories to and from the containers of a service
///
/// The image must have the programs tar and test.
#[derive(Args, Debug)]
#[command(after_help = examples(&[
    ("Copy a file out of a container", "orlop compose cp db:/tmp/dump.sql ."),
    ("Copy the contents of a directory into all replicas", "orlop compose cp ./uploads/. web:/srv/uploads"),
]))]
pub struct CpArgs {
    /// What to copy: PATH, SERVICE:PATH, or `-` for a tar archive on stdin
    source: String,
    /// Where to copy it: PATH, SERVICE:PATH, or `-` for a tar archive on stdout
    destination: String,
    /// Keep the owners of files that are copied into a container
    #[arg(short, long)]
    archive: bool,
    /// If the source is a symbolic link, copy its target
    #[arg(short = 'L', long)]
    follow_link: bool,
    /// Running replica to use. Default: the first as the source, and all as the destination
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u16).range(1..))]
    index: Option<u16>,
}

/// Runs `compose cp`.
pub async fn run(arguments: &CpArgs, project: &ProjectArgs, connection: &GlobalArgs) -> Result<()> {
    let source = in_service(&arguments.source);
    let Some((service, path)) = source.xor(in_service(&arguments.destination)) else {
        return message("either the source or the destination must be SERVICE:PATH");
    };
    let path = format!("/{}", path.trim_start_matches('/'));

    let deployed = Deployed::open(project, connection).await?;
    let pods = deployed.pods().await?;
    let mut replicas = replicas(&deployed, &pods, service, arguments.index.unwrap_or(1))?;
    if source.is_some() || arguments.index.is_some() {
        replicas.truncate(1);
    }
    if arguments.source == "-" && replicas.len() > 1 {
        return message(format!(
            "{service} has several replicas, but stdin can be read only once; add --index 1"
        ));
    }

    let as_root = ExecOptions {
        user: Some("0".to_owned()),
        ..ExecOptions::default()
    }
    .to_words();
    for (pod, name) in replicas {
        // Docker copies as root. Here that can be forbidden, and without capabilities root may do
        // less than the owner.
        let mut container = Container {
            session: &deployed.session,
            pod,
            name,
            prefix: &as_root,
        };
        let dropped = container_of(pod, service)
            .and_then(|spec| spec.pointer("/securityContext/capabilities/drop/0"));
        if dropped.is_some() || container.test("-d", "/").await.is_err() {
            container.prefix = &[];
        }

        let copied = if source.is_some() {
            download(&container, arguments, &path).await
        } else {
            upload(&container, arguments, &path).await
        };
        copied.map_err(with_advice)?;
    }
    Ok(())
}

/// Splits `SERVICE:PATH`. Returns `None` for a local path, which can have a colon after a slash or
/// a leading dot.
fn in_service(argument: &str) -> Option<(&str, &str)> {
    let is_local = argument.starts_with('.') || Path::new(argument).is_absolute();
    argument
        .split_once(':')
        .filter(|(service, _)| !is_local && !service.contains('/'))
}

fn with_advice(error: Error) -> Error {
    if error.to_string().contains("executable file not found") {
        return Error::Message(format!(
            "{error}; the image needs tar and test. Without them, copy through a service that mounts the same volume"
        ));
    }
    error
}

async fn upload(container: &Container<'_>, arguments: &CpArgs, destination: &str) -> Result<()> {
    let source = arguments.source.as_str();
    let tar = [
        "tar",
        if arguments.archive { "-xpf" } else { "-xpof" },
        "-",
        "-C",
    ];
    if source == "-" {
        let command = [&tar[..], &[destination]].concat();
        return container
            .upload(
                &command,
                Box::new(|output| io::copy(&mut io::stdin(), output).map(drop)),
            )
            .await;
    }

    let unreadable = |error: io::Error| Error::Message(format!("cannot read {source}: {error}"));
    let local = if arguments.follow_link {
        std::fs::canonicalize(source).map_err(unreadable)?
    } else {
        source.into()
    };
    let is_directory = local.symlink_metadata().map_err(unreadable)?.is_dir();
    let (directory, name) = if container.test("-d", destination).await? {
        (destination, split_path(source).1)
    } else if is_directory && container.test("-e", destination).await? {
        return message(format!(
            "cannot copy the directory {source} to the file {destination}"
        ));
    } else if !is_directory && destination.ends_with('/') {
        return message(format!("the container has no directory {destination}"));
    } else {
        split_path(destination)
    };

    let command = [&tar[..], &[directory]].concat();
    let name = PathBuf::from(name);
    container
        .upload(
            &command,
            Box::new(move |output| archive::pack(&local, &name, true, output)),
        )
        .await
}

async fn download(container: &Container<'_>, arguments: &CpArgs, source: &str) -> Result<()> {
    // `-h` would also follow the links inside a directory.
    let (directory, name) = split_path(source);
    let enters = arguments.follow_link && container.test("-d", source).await?;
    let flags = if arguments.follow_link && !enters {
        "-chf"
    } else {
        "-cf"
    };
    let member = if enters {
        format!("{name}/.")
    } else {
        name.to_owned()
    };
    let command = ["tar", flags, "-", "-C", directory, "--", member.as_str()];
    if arguments.destination == "-" {
        container
            .download(
                &command,
                0,
                Box::new(|input| io::copy(input, &mut io::stdout()).map(drop)),
            )
            .await?;
        return Ok(io::stdout().flush()?);
    }

    // The destination changes only when the copy is complete, and gets only what was requested.
    let destination = Path::new(&arguments.destination);
    let target = if destination.is_dir() {
        destination.join(name)
    } else {
        destination.to_owned()
    };
    let parent = if destination.is_dir() {
        destination
    } else {
        destination.parent().unwrap_or(destination)
    };
    let temporary = tempfile::Builder::new()
        .prefix(".orlop-cp-")
        .tempdir_in(parent)?;
    let files = temporary.path().join("files");
    let copy: PathBuf = files.join(name).components().collect();
    container
        .download(
            &command,
            0,
            Box::new(move |input| archive::extract(input, &files)),
        )
        .await?;
    Ok(archive::merge(&copy, &target)?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_arguments::parse;

    #[test]
    fn only_a_name_before_the_first_colon_is_a_service() {
        assert_eq!(in_service("db:/a:b"), Some(("db", "/a:b")));
        assert_eq!(
            ["-", "./a:b", "/a:b", "dir/a:b", "file"].map(in_service),
            [None; 5]
        );
    }

    #[tokio::test]
    async fn exactly_one_side_is_in_a_container() {
        for line in ["--archive --follow-link a b", "--index 2 web:a db:b"] {
            let error = run(&parse(line), &ProjectArgs::default(), &parse(""))
                .await
                .unwrap_err();
            assert!(error.to_string().starts_with("either the source"), "{line}");
        }
    }
}
