FROM python:3
WORKDIR /app
RUN python3 -c 'import psycopg2, redis'
COPY app.py .
EXPOSE 8000
CMD ["python3", "app.py"]
