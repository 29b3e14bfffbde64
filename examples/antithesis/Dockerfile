ARG PYTHON=python:3
FROM $PYTHON
RUN python3 -c "import antithesis" || pip install antithesis
ENV PYTHONPATH=/app
COPY store.py store_client.py /app/
