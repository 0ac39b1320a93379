services:
  rabbitmq:
    image: rabbitmq:3.10
    volumes:
      - rabbitmq:/var/lib/rabbitmq

  worker:
    image: python:3.11
    command: celery --app shop.celery worker --concurrency 1 --without-mingle
    working_dir: /app
    depends_on: [rabbitmq]
    environment:
      CURRENCY: EUR
    volumes:
      - ./app:/app

  web:
    image: python:3.11
    command: gunicorn --bind 0.0.0.0:8000 shop:web
    working_dir: /app
    depends_on: [rabbitmq]
    ports: ["8000:8000"]
    volumes:
      - ./app:/app

volumes:
  rabbitmq:
