services:
  proxy:
    image: nginx:1.22
    depends_on: [backend]
    ports: ["8081:80"]
    volumes:
      - ./nginx.conf:/etc/nginx/conf.d/default.conf:ro

  backend:
    image: python:3.11
    command: gunicorn --bind 0.0.0.0:9091 --chdir /src notes:web
    depends_on: [mongo]
    environment:
      MONGO_URL: mongodb://root:secret@mongo/?directConnection=true
      TITLE: Notes
    volumes:
      - ./backend:/src:ro

  mongo:
    image: mongo:4.2
    restart: always
    command: --replSet rs0 --oplogSize 16 --bind_ip localhost,mongo --keyFile /etc/mongo.key
    environment:
      MONGO_INITDB_ROOT_USERNAME: root
      MONGO_INITDB_ROOT_PASSWORD: secret
    volumes:
      - mongo:/data/db
      - ./mongo.key:/etc/mongo.key:ro

volumes:
  mongo:
