FROM python:3.11
WORKDIR /app
COPY ledger.py .
USER nobody
EXPOSE 8000
CMD ["gunicorn", "--bind", "0.0.0.0:8000", "ledger:web"]
