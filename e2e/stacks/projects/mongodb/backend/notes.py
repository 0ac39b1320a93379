"""A web server that keeps notes in MongoDB."""

import os

from flask import Flask, request
from pymongo import MongoClient

mongo = MongoClient(os.environ["MONGO_URL"], journal=True, serverSelectionTimeoutMS=3000)
web = Flask(__name__)


@web.get("/")
def about() -> dict[str, str]:
    return {"title": os.environ["TITLE"], "edition": "first"}


@web.route("/notes", methods=["GET", "POST"])
def notes() -> list[str]:
    if request.method == "POST":
        mongo.site.notes.insert_one({"text": request.get_data(as_text=True)})
    return [note["text"] for note in mongo.site.notes.find()]
