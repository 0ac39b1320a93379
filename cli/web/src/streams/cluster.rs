//! Streams that show a part of the model. A browser gets one page of a list, however large the cluster is.

use admin_commands::status::observation::Reading;
use explain_types::ObjectId;
use kubectl::error::{Error, Result};
use serde_json::{Value, json};

use crate::model::Model;
use crate::stream::{Paging, Stream, decode};

/// Parameters of a list in the model.
pub struct Query {
    paging: Paging,
    object: Option<ObjectId>,
    is_brief: bool,
}

/// Sends the health of the cluster, which all views show.
pub async fn state(stream: &Stream) -> Result<()> {
    stream
        .follow_model(|model| Ok(json!(model.overview.state)))
        .await
}

/// Sends the result of `select`, whenever it changes.
pub async fn follow(stream: &Stream, select: fn(&Model, &Query) -> Result<Value>) -> Result<()> {
    let params = &stream.params;
    let query = Query {
        paging: decode(params)?,
        object: decode(&params["object"])?,
        is_brief: params["brief"] == true,
    };
    stream.follow_model(|model| select(model, &query)).await
}

/// Returns the state of the cluster with one page of its problems.
pub fn overview(model: &Model, Query { paging, .. }: &Query) -> Result<Value> {
    let mut overview = json!(model.overview);
    overview["problems"] = paging.select(8, &model.overview.problems, |entry| {
        entry.problem.source.name.clone()
    });
    Ok(overview)
}

/// Returns a page of the applications, or of those that contain `object`.
pub fn applications(model: &Model, Query { paging, object, .. }: &Query) -> Result<Value> {
    let selected = model.applications.iter();
    let selected = selected.filter(|application| {
        object
            .as_ref()
            .is_none_or(|id| application.items().any(|item| item.id == *id))
    });
    let mut page = paging.select(20, selected, |application| {
        application.items().map(|item| item.search_text()).collect()
    });
    page["gaps"] = json!(model.application_gaps);
    page["caveats"] = json!(model.pod_gaps);
    Ok(page)
}

/// Returns a page of the Apps, or only `object`.
pub fn apps(model: &Model, Query { paging, object, .. }: &Query) -> Result<Value> {
    let apps = read(&model.apps)?
        .iter()
        .filter(|app| object.as_ref().is_none_or(|id| app.item.id == *id));
    Ok(paging.select(10, apps, |app| app.item.search_text()))
}

/// Returns a page of the nodes, which is shorter with `brief`.
pub fn nodes(
    model: &Model,
    Query {
        paging, is_brief, ..
    }: &Query,
) -> Result<Value> {
    let size = if *is_brief { 5 } else { 24 };
    Ok(paging.select(size, read(&model.nodes)?, |node| node.item.search_text()))
}

/// Returns the drawing of the network with a page of its pairs; null if no node uses it.
pub fn network(model: &Model, Query { paging, .. }: &Query) -> Result<Value> {
    let Some(map) = read(&model.network)? else {
        return Ok(json!(null));
    };
    let mut network = json!(map);
    network["pairs"] = paging.select(50, &map.pairs, |pair| pair.line());
    Ok(network)
}

/// Returns a page of the pods, or of those that belong to `object`: a node, a workload, a controller or the pod itself.
pub fn pods(model: &Model, Query { paging, object, .. }: &Query) -> Result<Value> {
    let pods = read(&model.pods)?
        .iter()
        .filter(|pod| object.as_ref().is_none_or(|id| pod.belongs_to(id)));
    let mut page = paging.select(50, pods, |pod| pod.item.search_text() + &pod.node);
    page["caveats"] = json!(model.pod_gaps);
    Ok(page)
}

/// Returns a page of the images.
pub fn images(model: &Model, Query { paging, .. }: &Query) -> Result<Value> {
    Ok(paging.select(50, read(&model.images)?, |image| {
        image.item.search_text() + &image.repository
    }))
}

/// Returns a page of the builds.
pub fn builds(model: &Model, Query { paging, .. }: &Query) -> Result<Value> {
    Ok(paging.select(50, read(&model.builds)?, |build| {
        build.item.search_text() + &build.tags
    }))
}

/// Returns the first objects that match the filter.
pub fn search(model: &Model, Query { paging, .. }: &Query) -> Result<Value> {
    Ok(paging.select(8, model.items(), |item| item.search_text()))
}

fn read<T>(reading: &Reading<T>) -> Result<&T> {
    reading
        .as_ref()
        .map_err(|failure| Error::Message(failure.message.clone()))
}
